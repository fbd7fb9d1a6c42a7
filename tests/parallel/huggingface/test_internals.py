"""Tests that inspect or patch private modules of ``context_parallel``."""

from __future__ import annotations

import inspect
import pickle
import sys
import threading
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError
from collectives.parallel import (
    context_parallel,
    from_local,
    full_tensor,
    remove_parallelism,
    shard,
)
from collectives.parallel.conversion import find_conversions
from collectives.parallel.huggingface import kernels
from collectives.parallel.huggingface.allowlist import is_allowlisted
from collectives.parallel.huggingface.layers import Obstacle
from collectives.parallel.huggingface.probe import force_eager
from collectives.parallel.huggingface.requirements import (
    ACCELERATE,
    MODELING_FUNCTIONS,
    TRANSFORMERS,
    Library,
    check_library,
    has_assumed_parameters,
)
from collectives.parallel.huggingface.routers import router_layout
from collectives.parallel.huggingface.state import TextConversion, TokenArguments
from collectives.parallel.huggingface.trl_head import find_trl_head, intercept_trl_head
from collectives.parallel.torch_internals import module_hooks
from collectives.testing import simulate
from tests.support.compiling import LINEARS_PER_LAYER, CountingBackend, compile_model
from tests.support.context_jobs import (
    BATCHES,
    TOKENS,
    documented_architectures,
    obstacles,
    rejects_gathers,
)
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    make_batch,
    router_step,
    sharding_error,
    small_model,
)
from tests.support.sharded import gather_debug_mode


def architecture_cases() -> list[Any]:
    quick = ("qwen2", "mistral", "gpt2", "bart", "bloom", "llama4_text")
    return [
        pytest.param(name, result, id=name, marks=() if name in quick else pytest.mark.matrix)
        for name, result in documented_architectures().items()
    ]


@pytest.mark.sample("mistral")
@pytest.mark.parametrize(("model_type", "_result"), architecture_cases())
def test_documented_architecture_is_allowlisted(model_type: str, _result: str) -> None:
    assert is_allowlisted(small_model(model_type))  # Otherwise its layers take the slower path.


@pytest.mark.matrix
def test_layers_of_a_paused_model_stay_in_one_graph() -> None:
    """In ``generate``, the conversion must not add graph breaks to each layer."""

    def program(adapter: Adapter) -> int:
        model = context_parallel(small_model(), Exchange(Ring, adapter))
        backend = CountingBackend()
        (conversion,) = find_conversions(model)
        conversion.unsharded(compile_model(model, backend), make_batch("plain")["input_ids"])
        return max(backend.compiled_linears)

    assert simulate(1, program) == [2 * LINEARS_PER_LAYER]


def test_checkpoint_function_is_restored_and_the_users_is_not_hidden() -> None:
    original = small_model()
    original.gradient_checkpointing_enable()
    original.disable_input_require_grads()  # Its hook cannot be pickled.
    batch = make_batch("plain")

    def own_checkpoint(function: Callable[..., object], *args: object) -> object:
        return function(*args)

    def program(adapter: Adapter) -> list[Obstacle | None]:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        first, second = model.model.layers
        checkpoint = first._gradient_checkpointing_func
        second._gradient_checkpointing_func = own_checkpoint
        found = obstacles(model, lambda: model(**batch))
        pickle.dumps(first._gradient_checkpointing_func)
        remove_parallelism(model)
        assert first._gradient_checkpointing_func is checkpoint
        return found

    assert simulate(2, program) == [[None, Obstacle.USER_CODE]] * 2


def test_force_eager_ends_with_the_last_thread() -> None:
    backend = CountingBackend()
    compiled = torch.compile(lambda x: x + 1, backend=backend)
    has_entered = threading.Event()
    may_leave = threading.Event()

    def stay() -> None:
        with force_eager():
            has_entered.set()
            may_leave.wait()

    thread = threading.Thread(target=stay, daemon=True)
    with force_eager():
        thread.start()
        has_entered.wait()
    compiled(torch.ones(1))
    assert backend.compiled_linears == []
    may_leave.set()
    thread.join()
    compiled(torch.ones(1))
    assert backend.compiled_linears == [0]


def modeling_function(model_type: str, name: str) -> Any:
    module = import_module(f"transformers.models.{model_type}.modeling_{model_type}")
    return attrgetter(name)(module)


DEFINED_BY = {
    "eager_attention_forward": "llama",
    "causal_conv1d_fn": "mamba2",
    "torch_chunk_gated_delta_rule": "qwen3_5",
    "chunk_kimi_delta_attention": "kimi_linear",
    "mamba2_chunk_scan": "mamba2",
    "mamba_selective_scan": "mamba",
    "mamba2_split_conv1d_scan_combined": "mamba2",
    "mamba_inner_fn": "mamba",
    "rwkv_linear_attention": "rwkv",
    "RecurrentGemmaRglru._rnn_scan": "recurrent_gemma",
}


@pytest.mark.parametrize("name", MODELING_FUNCTIONS)
def test_transformers_has_the_functions_and_parameters_that_we_assume(name: str) -> None:
    function = modeling_function(DEFINED_BY[name], name)
    unwrapped = inspect.unwrap(function, stop=lambda f: not hasattr(f, "collectives_rule"))
    assert has_assumed_parameters(unwrapped, name)


def test_the_rules_name_only_listed_functions_and_parameters() -> None:
    assert {*kernels._RULES, "eager_attention_forward"} == set(MODELING_FUNCTIONS)
    for name, head_dims, _, state_flag in kernels._SCANS:
        assert {*head_dims, state_flag} <= set(MODELING_FUNCTIONS[name])


def test_a_function_with_other_parameters_is_left_alone() -> None:
    def convolve(weight: Tensor, hidden_states: Tensor) -> None: ...

    namespace = {"causal_conv1d_fn": convolve}
    kernels.intercept_kernels(namespace)
    assert namespace["causal_conv1d_fn"] is convolve


@pytest.mark.parametrize("by_position", [False, True])
@pytest.mark.parametrize("name", ["causal_conv1d_fn", "mamba2_chunk_scan"])
def test_arguments_may_be_passed_in_either_way(name: str, by_position: bool) -> None:
    namespace = {name: modeling_function("mamba2", name)}
    kernels.intercept_kernels(namespace)
    torch.manual_seed(0)
    values: list[Any] = [torch.randn(1, 4, 12), torch.randn(4, 3), torch.randn(4), "silu"]
    token_dim = 2
    if name == "mamba2_chunk_scan":
        values = [torch.randn(1, 12, 4, 3), torch.rand(1, 12, 4), -torch.rand(4)]
        values += [*torch.randn(2, 1, 12, 2, 5), 4, torch.randn(4), torch.rand(4)]
        values += [torch.randn(1, 4, 3, 5), True, (0.0, 9.0), True]
        token_dim = 1

    def call(x: Tensor) -> Any:
        if by_position:
            return namespace[name](x, *values[1:])
        return namespace[name](**dict(zip(MODELING_FUNCTIONS[name], [x, *values[1:]], strict=True)))

    def program(adapter: Adapter) -> Any:
        x = shard(values[0], Exchange(Ring, adapter), {token_dim: 0}, zigzag=True)
        return full_tensor(call(x))

    with gather_debug_mode("error", 1):
        torch.testing.assert_close(simulate(2, program), [call(values[0])] * 2)


def plain_call(model: Any) -> None:
    model(**BATCHES[1])


def with_a_layer_that_mixes_tokens(model: Any) -> None:
    for layer in model.model.layers:
        layer.mlp.act_fn = nn.Softmax(dim=1)
    plain_call(model)


def with_attention_weights(model: Any) -> None:
    model.set_attn_implementation("eager")
    model(**BATCHES[0], output_attentions=True)


def with_a_cache_that_stays_on(model: Any) -> None:
    model.config.use_cache = True
    model.model.forward.original = partial(
        lambda f, *args, **kwargs: f(*args, **kwargs), model.model.forward.original
    )
    model.model(input_ids=TOKENS[0])


def with_a_dense_mask(model: Any) -> None:
    model(TOKENS[0], torch.ones(2, 1, 41, 41, dtype=torch.bool))


def with_an_unknown_tensor(model: Any) -> None:
    model(TOKENS[0], weights=torch.ones(2, 41))


def with_a_hook(model: Any) -> None:
    for layer in model.model.layers:
        layer.mlp.up_proj.register_forward_hook(lambda *_: None)
    plain_call(model)


@pytest.mark.parametrize(
    ("call", "obstacle"),
    [
        (plain_call, None),
        (with_a_layer_that_mixes_tokens, Obstacle.FAILED_PROBE),
        (with_attention_weights, Obstacle.INNER_OUTPUTS),
        (with_a_cache_that_stays_on, Obstacle.CACHE),
        (with_a_dense_mask, Obstacle.FOREIGN_MASK),
        (with_an_unknown_tensor, Obstacle.UNTESTED_TENSOR),
        (with_a_hook, Obstacle.USER_CODE),
    ],
)
def test_obstacles_to_local_tensors(call: Callable[[Any], None], obstacle: Obstacle | None) -> None:
    original = small_model(num_hidden_layers=1)

    def program(adapter: Adapter) -> list[Obstacle | None]:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        return obstacles(model, partial(call, model))

    assert simulate(2, program) == [[obstacle]] * 2


@pytest.mark.sample("(30, 11)-False")
@rejects_gathers
@pytest.mark.parametrize("use_cache", [False, True])
@pytest.mark.parametrize("lengths", [(30, 11), (5, 0, 36)], ids=str)
def test_a_batch_that_is_already_sharded(lengths: tuple[int, ...], use_cache: bool) -> None:
    original = small_model(use_cache=use_cache, num_hidden_layers=1)
    batches = [*BATCHES, BATCHES[0] | {"shift_labels": BATCHES[0]["labels"].flip(1)}]

    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        for conversion in find_conversions(model):
            exchange = conversion.exchange
            rows = {name: x.split(list(lengths), 1)[exchange.rank] for name, x in batch.items()}
            batch = {name: from_local(x, exchange, {1: 0}) for name, x in rows.items()}
            assert obstacles(model, partial(model, **batch)) == [None]
        return loss_and_gradient(model, batch)

    assert sharding_error(original, batches, len(lengths), step) < 1e-5


@pytest.mark.sample("plain")
@pytest.mark.parametrize("variant", ["plain", "lora", "checkpointing", "pickle", "deepcopy"])
def test_nothing_remains_after_remove_parallelism(variant: str) -> None:
    from peft import LoraConfig, get_peft_model

    original = small_model(use_cache=True)
    if variant == "lora":
        config = LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False)
        original = get_peft_model(original, config)
    if variant == "checkpointing":
        original.gradient_checkpointing_enable()
    expected = loss_and_gradient(original, BATCHES[1])

    def traces(model: Any) -> list[Any]:
        found: list[Any] = [sorted(vars(module)) for module in model.modules()]
        return found + [len(hooks) for hooks in module_hooks(list(model.modules()))]

    def program(adapter: Adapter) -> Any:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter), fused_loss=True)
        loss_and_gradient(model, BATCHES[1])
        return model

    model = simulate(2, program)[0]
    if variant == "pickle":
        model = context_parallel(remove_parallelism(model), Exchange(Ring, RawDDPAdapter()))
        model = pickle.loads(pickle.dumps(model))
    if variant == "deepcopy":
        model = context_parallel(remove_parallelism(model), Exchange(Ring, RawDDPAdapter()))
        model = deepcopy(model)
    remove_parallelism(model)
    assert traces(model) == traces(original)
    assert type(model(**BATCHES[1]).logits) is Tensor
    torch.testing.assert_close(loss_and_gradient(model, BATCHES[1]), expected, rtol=0, atol=0)
    if variant in ("plain", "pickle", "deepcopy"):
        assert b"collectives." not in pickle.dumps(model)


def probed(change: Callable[[Any], object]) -> list[TokenArguments | None]:
    """Change the only layer of a model. Return what the probe finds for it, and for its MLP."""
    original = small_model(num_hidden_layers=1)
    change(original)

    def program(adapter: Adapter) -> list[TokenArguments | None]:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        (conversion,) = find_conversions(model)
        assert isinstance(conversion, TextConversion)
        model(TOKENS[0, :, :1])  # One token is not sharded, so only the probe matters.
        layer = model.model.layers[0]
        return [layer.forward.token_arguments, layer.mlp.forward.token_arguments]

    first, second = simulate(2, program)
    assert first == second
    return first


class Function(nn.Module):
    def __init__(self, function: Callable[[Tensor], Any]) -> None:
        super().__init__()
        self.function = function

    def forward(self, x: Tensor) -> Any:
        return self.function(x)


def after_the_mlp(module: nn.Module) -> Callable[[Any], None]:
    def change(model: Any) -> None:
        layer = model.model.layers[0]
        layer.mlp = nn.Sequential(layer.mlp, module)

    return change


def test_a_layer_that_treats_all_tokens_identically_passes() -> None:
    layer, mlp = probed(after_the_mlp(Function(torch.tanh)))
    rows = {"hidden_states", "position_embeddings", "position_ids"}
    assert layer == TokenArguments(frozenset(rows), masks=frozenset({"attention_mask"}))
    assert mlp == TokenArguments(frozenset({"input"}), masks=frozenset())


MIXERS: dict[str, Callable[[Tensor], Any]] = {
    "shift": lambda x: x + x.roll(1, 1),
    "mean": lambda x: x - x.mean(1, keepdim=True),
    "scan": lambda x: x.cumsum(1),
    # Only NaN reveals these two. The first would mix tokens once its gate has been trained.
    "zero-initialized gate": lambda x: x + 0 * x.roll(1, 1),
    "within the tolerance": lambda x: x + 1e-6 * x.mean(1, keepdim=True),
    # Only the reversed and shorter sequence reveals these three.
    "position": lambda x: x * torch.arange(x.size(1))[:, None],
    "length": lambda x: x * x.size(1),
    "comparison": lambda x: x + 9 * (x > 0).sum(1, keepdim=True),
    "fixed length": lambda x: x.view(1, 17, 32) if x.size(1) > 1 else x,
}


@pytest.mark.parametrize("name", MIXERS)
def test_a_layer_that_depends_on_other_tokens_fails(name: str) -> None:
    assert probed(after_the_mlp(Function(MIXERS[name]))) == [None, None]


def test_batch_norm_fails_although_it_mixes_tokens_only_in_training() -> None:
    transpose = Function(lambda x: x.transpose(1, 2))
    norm = nn.Sequential(transpose, nn.BatchNorm1d(32), deepcopy(transpose))
    assert probed(after_the_mlp(norm)) == [None, None]


def test_mixing_that_reaches_only_the_queries_fails() -> None:
    def change(model: Any) -> None:
        attention = model.model.layers[0].self_attn
        attention.q_proj = nn.Sequential(attention.q_proj, Function(MIXERS["shift"]))

    layer, mlp = probed(change)
    assert layer is None
    assert mlp is not None


@pytest.mark.parametrize(
    "change",
    [
        lambda model: setattr(model.config, "layer_types", ["compressed_sparse_attention"]),
        lambda model: setattr(model.model.layers[0].self_attn, "attn_temperature_tuning", True),
        lambda model: setattr(model.model.layers[0].self_attn, "rope_type", "dynamic"),
    ],
)
def test_options_that_act_only_on_long_sequences_fail(change: Callable[[Any], None]) -> None:
    layer, mlp = probed(change)
    assert layer is None
    assert mlp is not None


# Only the tests check this table. Without TRL's head, trl_head.py merely loses an optimization.
TRL = Library(
    name="trl",
    minimum="1.20",
    tested="1.20",
    names={"trl.kernels:ChunkedLogProbFunction.forward": ("hidden", "weight", "bias", "targets")},
)


@pytest.mark.parametrize("library", [TRANSFORMERS, ACCELERATE, TRL], ids=lambda x: x.name)
def test_the_installed_libraries_have_all_names(library: Library) -> None:
    pytest.importorskip(library.name)
    check_library(library, operation="test", hint="update the table")


@pytest.mark.parametrize("library", [TRANSFORMERS, TRL], ids=lambda x: x.name)
def test_the_minimum_matches_pyproject(library: Library) -> None:
    pyproject = (Path(__file__).parents[3] / "pyproject.toml").read_text()
    assert f'{library.name} = ["{library.name}>={library.minimum}' in pyproject


def test_logits_of_an_unknown_shape_are_rejected_and_the_fix_works() -> None:
    original = small_model("mixtral")

    def program(adapter: Adapter) -> None:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        tokens = find_conversions(model)[0].layout(12, dim=-2)  # type: ignore[attr-defined]
        assert router_layout(torch.ones(2, 6, 4), tokens, batch_size=2) == tokens
        with pytest.raises(ArgumentError, match=r"shape \(4, 12\) .* 2 x 6 tokens.*embedding="):
            router_layout(torch.ones(4, 12), tokens, batch_size=2)

    simulate(2, program)
    assert sharding_error(original, BATCHES[:1], 2, router_step, embedding=True) < 1e-5


def test_the_installed_trl_has_the_head() -> None:
    kernels = pytest.importorskip("trl.kernels")
    assert find_trl_head() is kernels.ChunkedLogProbFunction


def test_a_missing_head_is_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "trl.kernels", ModuleType("trl.kernels"))
    assert find_trl_head() is None
    intercept_trl_head()
