"""With fused_loss=True, either the loss matches a single process or the call is rejected."""

from __future__ import annotations

import gc
import pickle
import weakref
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
import transformers.models.llama.modeling_llama  # Forked ranks inherit the import.
from lightning.fabric import Fabric
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.profiler import profile
from torch.utils.data import DataLoader, TensorDataset

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError
from collectives.parallel import context_parallel, full_tensor, shard
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.language_models import (
    NanoGPT,
    loss_and_gradient,
    make_batch,
    relative_error,
    small_config,
    small_model,
)
from tests.support.lightning_runners import GroupEnvironment
from tests.support.sharded import gather_debug_mode

pytestmark = pytest.mark.filterwarnings(
    "ignore::lightning.fabric.utilities.warnings.PossibleUserWarning"
)

BATCH = make_batch("padded")
HEADS = {"linear": "llama", "scaled": "cohere"}  # Only the first can use linear_cross_entropy.


def fused(model: Any, adapter: Adapter) -> Any:
    return context_parallel(deepcopy(model), Exchange(Ring, adapter), fused_loss=True)


def is_fused(output: Any) -> bool:
    logits = output[1] if isinstance(output, tuple) else output.logits
    try:
        logits.sum()
    except ArgumentError as error:
        return "with fused_loss=True" in str(error)
    return False


def fused_error(
    model: Any, batch: Any = BATCH, shape: tuple[int, ...] = (2,), step: Any = loss_and_gradient
) -> float:
    """Return the largest relative error of the loss and the gradient."""

    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Mesh(shape, periodic=True), adapter)
        converted = context_parallel(deepcopy(model), exchange, axis=0, fused_loss=True)
        results = step(converted, batch)
        assert is_fused(converted(**batch))
        return results

    losses, gradients = zip(*simulate(Mesh(shape).size, program), strict=True)
    loss, gradient = step(model, batch)
    assert {x.dtype for x in losses} == {loss.dtype}
    errors = [relative_error(x, loss) for x in losses]
    errors.append(relative_error(torch.stack(gradients).float().mean(0), gradient.float()))
    return float(torch.tensor(errors).max())


@pytest.mark.sample("(2,)-linear", "(2, 2)-scaled")
@pytest.mark.parametrize("head", HEADS)
@pytest.mark.parametrize("shape", [(1,), (2,), (3,), (2, 2)], ids=str)
def test_loss_and_gradients(head: str, shape: tuple[int, ...]) -> None:
    model = small_model(HEADS[head], tie_word_embeddings=True)
    with gather_debug_mode("error"):
        for kind in ("padded", "prompt"):  # In the second, only one rank has labels.
            assert fused_error(model, make_batch(kind), shape) < 1e-5
    assert fused_error(model, make_batch("plain", 2), shape) < 1e-5  # Too short for 3 ranks.


MODELS: dict[str, Callable[[], Any]] = {
    "capped": lambda: small_model("gemma2", final_logit_softcapping=0.5),
    "divided": lambda: small_model("granite", logits_scaling=3.0),
    "bias": lambda: small_model("phi"),
    "router loss": lambda: small_model("mixtral", output_router_logits=True),
    "masked": lambda: small_model("bert", "ForMaskedLM", is_decoder=False),
    "float64": lambda: small_model().double(),
}


@pytest.mark.sample("capped")
@pytest.mark.parametrize("name", MODELS)
def test_architectures(name: str) -> None:
    assert fused_error(MODELS[name]()) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("model_type", ["gemma3", "llava"])
def test_vision_language_model(model_type: str) -> None:
    vision = {"hidden_size": 16, "intermediate_size": 16, "image_size": 8, "patch_size": 4}
    vision |= {"num_hidden_layers": 2, "num_attention_heads": 2}
    text = small_config("gemma3_text" if model_type == "gemma3" else "llama")
    options: Any = {"text_config": text, "vision_config": vision, "mm_tokens_per_image": 4}
    config = transformers.CONFIG_MAPPING[model_type](**options | {"image_token_index": 2})
    auto_model: Any = transformers.AutoModelForImageTextToText
    model = auto_model.from_config(config)
    batch = make_batch("padded") | {"pixel_values": torch.randn(2, 3, 8, 8)}
    batch["input_ids"][:, 19:23] = 2
    batch["token_type_ids"] = (batch["input_ids"] == 2).long()
    assert fused_error(model, batch) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("head", HEADS)
def test_arguments_of_the_loss(head: str) -> None:
    model, tokens = small_model(HEADS[head]), BATCH["input_ids"]
    for options in (
        {"num_items_in_batch": torch.tensor(7)},
        {"shift_labels": tokens.flip(1)},
        {"labels": tokens % 4, "ignore_index": 2},
    ):
        assert fused_error(model, BATCH | options) < 1e-5


@pytest.mark.parametrize("head", HEADS)
@pytest.mark.parametrize("options", [{}, {"num_items_in_batch": 3}], ids=["mean", "sum"])
def test_batch_without_labels(head: str, options: Any) -> None:
    model = small_model(HEADS[head])
    batch = BATCH | options | {"labels": torch.full_like(BATCH["labels"], -100)}
    results = simulate(2, lambda adapter: loss_and_gradient(fused(model, adapter), batch))
    torch.testing.assert_close(results, [loss_and_gradient(model, batch)] * 2, equal_nan=True)


def masked_loss(logits: Tensor, labels: Tensor, **_: Any) -> Tensor:
    """The loss of several vision-language models."""
    mask = labels[:, 1:] >= 0
    shifted = logits.float()[..., :-1, :][mask].contiguous()
    return F.cross_entropy(shifted.view(-1, 128), labels[:, 1:][mask])


def smoothed_loss(logits: Tensor, labels: Tensor, **_: Any) -> Tensor:
    weight = torch.linspace(1, 2, 128)
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten(), weight, label_smoothing=0.1)


def weighted_loss(logits: Tensor, labels: Tensor, **_: Any) -> Tensor:
    rows = (1 - logits[..., :100]).reshape(-1, 100)
    losses = F.cross_entropy(rows, labels.flatten() % 100, reduction="none")
    return (losses * torch.arange(len(losses))).mean()


@pytest.mark.slow
@pytest.mark.parametrize("function", [masked_loss, smoothed_loss, weighted_loss])
def test_custom_loss_function(function: Any) -> None:
    model = small_model()
    model.loss_function = function
    with gather_debug_mode("error"):
        assert fused_error(model, shape=(3,)) < 1e-5


@pytest.mark.slow
def test_hook_with_a_learned_temperature() -> None:
    model = small_model()
    model.lm_head.temperature = nn.Parameter(torch.tensor(0.5))
    model.lm_head.register_forward_hook(lambda head, _, y: y * torch.sigmoid(y / head.temperature))
    assert fused_error(model) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"target_modules": ["q_proj"]},
        {"target_modules": ["q_proj", "lm_head"]},
        {"target_modules": ["q_proj"], "modules_to_save": ["lm_head"]},
    ],
    ids=["frozen head", "LoRA on the head", "copy of the head"],
)
def test_peft(options: Any) -> None:
    peft = pytest.importorskip("peft")
    model = peft.get_peft_model(small_model(), peft.LoraConfig(init_lora_weights=False, **options))
    assert fused_error(model) < 1e-5


@pytest.mark.slow
def test_head_that_is_replaced_after_the_conversion() -> None:
    model, head = small_model(), nn.Linear(32, 128)

    def step(model: Any, batch: Any) -> Any:
        model(**batch)
        assert "forward" not in vars(model.lm_head)
        model.set_output_embeddings(deepcopy(head))
        return loss_and_gradient(model, batch)

    assert fused_error(model, step=step) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("head", HEADS)
@pytest.mark.parametrize("autocast", [False, True], ids=["bf16", "autocast"])
def test_half_precision_is_as_accurate_as_single_process(head: str, autocast: bool) -> None:
    model, batch = small_model(HEADS[head], num_hidden_layers=0), make_batch("plain", 2000)
    model.lm_head.weight = nn.Parameter(model.lm_head.weight.bfloat16().float())
    model.model.requires_grad_(False)
    _, exact = loss_and_gradient(model, batch)
    model = model if autocast else model.bfloat16()

    def step(model: Any) -> tuple[Tensor, Tensor]:
        with torch.autocast("cpu", enabled=autocast):
            loss = model(**batch).loss
        loss.backward()
        return loss.detach(), model.lm_head.weight.grad.flatten().float()

    losses, gradients = zip(*simulate(2, lambda adapter: step(fused(model, adapter))), strict=True)
    loss, gradient = step(model)
    torch.testing.assert_close(losses[0], loss)
    assert relative_error(sum(gradients) / 2, exact) < 1.5 * relative_error(gradient, exact)


class ReverseGradient(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, x: Tensor, copy: bool) -> Tensor:
        return 1 * x if copy else x

    @staticmethod
    def backward(_: Any, grad: Tensor) -> Any:
        return -grad, None


reverse_gradient: Any = ReverseGradient.apply

REJECTED: dict[str, Callable[[Tensor, Tensor], Any]] = {
    "z-loss": lambda _, y: y.logsumexp(-1),
    "in place": lambda _, y: y.mul_(2),
    "one class": lambda _, y: y[:, :, 0],
    "two classes": lambda _, y: y[..., [0, 1]],
    "flattened classes": lambda _, y: y.flatten(),
    "factor per token": lambda x, y: y * x[..., :1],
    "sharded left operand": lambda x, y: x[..., :1] * y,
    "tensor hook": lambda _, y: y.register_hook(torch.neg),
    "retained gradient": lambda _, y: y.retain_grad(),
    "detached": lambda _, y: y.data,
    "identity Function": lambda _, y: reverse_gradient(y, False),
    "Function": lambda _, y: reverse_gradient(y, True),
    "probabilities": lambda _, y: F.cross_entropy(y[0], torch.ones(y.shape[1:])),
}


def assert_rejected(model: Any, step: Any = loss_and_gradient) -> None:
    def program(adapter: Adapter) -> None:
        with pytest.raises(ArgumentError, match=r"cannot fuse the loss.*rank.*fused_loss=False"):
            step(fused(model, adapter), BATCH)

    simulate(2, program)


@pytest.mark.sample("z-loss")
@pytest.mark.parametrize("name", REJECTED)
def test_other_uses_of_the_logits_are_rejected(name: str) -> None:
    def hook(_: nn.Module, args: Any, logits: Tensor) -> None:
        REJECTED[name](args[0], logits)

    model = small_model()
    model.lm_head.register_forward_hook(hook)
    assert_rejected(model)


@pytest.mark.slow
def test_backward_hook_is_rejected() -> None:
    model = small_model()
    model.lm_head.register_full_backward_pre_hook(lambda _, grads: (-grads[0],))
    assert_rejected(model)


@pytest.mark.slow
@pytest.mark.parametrize("head", HEADS)
def test_double_backward_is_rejected(head: str) -> None:
    def step(model: Any, batch: Any) -> None:
        torch.autograd.grad(model(**batch).loss, model.lm_head.weight, create_graph=True)

    assert_rejected(small_model(HEADS[head]), step)


@pytest.mark.slow
def test_head_without_a_linear_function_is_rejected() -> None:
    class Head(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            return x @ self.weight.T

    model = small_model()
    model.lm_head = Head(32, 128)
    assert_rejected(model)


@pytest.mark.slow
def test_model_without_a_head_is_rejected() -> None:
    for model in (NanoGPT(), small_model(head="ForSequenceClassification")):
        with pytest.raises(ArgumentError, match="fused_loss=True expects"):
            simulate(1, partial(fused, model))


@pytest.mark.slow
def test_only_training_calls_with_labels_lose_their_logits() -> None:
    model, tokens = small_model(), BATCH["input_ids"]
    expected = model(tokens, labels=tokens)
    generated = model.generate(tokens, max_new_tokens=2)

    def program(adapter: Adapter) -> None:
        converted = fused(model, adapter)
        assert is_fused(converted(tokens, None, None, None, None, tokens))
        output = converted(tokens, labels=tokens, return_dict=False)
        assert is_fused(output)
        torch.testing.assert_close(output[0], expected.loss)
        with torch.no_grad():
            torch.testing.assert_close(converted(tokens, labels=tokens).loss, expected.loss)
        torch.testing.assert_close(full_tensor(converted(tokens).logits), expected.logits)
        assert converted.generate(tokens, max_new_tokens=2).equal(generated)
        with torch.no_grad():
            logits = converted.eval()(tokens, labels=tokens).logits
        torch.testing.assert_close(full_tensor(logits), expected.logits)

    simulate(2, program)


@pytest.mark.slow
def test_evaluation_mode_is_fused_if_grad_is_enabled() -> None:
    assert fused_error(small_model().eval()) < 1e-5


@pytest.mark.slow
def test_a_frozen_model_keeps_its_logits_unless_an_input_requires_grad() -> None:
    model = small_model().eval().requires_grad_(False)
    tokens = BATCH["input_ids"]

    def program(adapter: Adapter) -> None:
        converted = context_parallel(deepcopy(model), Exchange(Ring, adapter), fused_loss=True)
        logits = converted(tokens, labels=tokens).logits
        torch.testing.assert_close(full_tensor(logits), model(tokens).logits)
        embeddings = model.get_input_embeddings()(tokens).requires_grad_()
        assert is_fused(converted(inputs_embeds=embeddings, labels=tokens))

    simulate(2, program)


class LabelsFirst(transformers.LlamaForCausalLM):  # type: ignore[no-untyped-call]
    def forward(self, labels: Any = None, input_ids: Any = None, **kwargs: Any) -> Any:
        return super().forward(input_ids, labels=labels, **kwargs)


class Variadic(transformers.LlamaForCausalLM):  # type: ignore[no-untyped-call]
    def forward(self, input_ids: Any = None, *args: Any, **kwargs: Any) -> Any:
        return super().forward(input_ids, *args, **kwargs)


class Renamed(transformers.LlamaForCausalLM):  # type: ignore[no-untyped-call]
    def forward(self, input_ids: Any = None, targets: Any = None, **kwargs: Any) -> Any:
        return super().forward(input_ids, labels=targets, **kwargs)


TOKENS, LABELS = BATCH["input_ids"], BATCH["labels"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("subclass", "args", "kwargs", "has_name"),
    [
        (LabelsFirst, (LABELS, TOKENS), {}, True),
        (Variadic, (TOKENS,), {"labels": LABELS}, True),
        (Variadic, (TOKENS, None, None, None, None, LABELS), {}, False),
        (Renamed, (TOKENS, LABELS), {}, False),
    ],
    ids=["own order", "kwargs", "args", "own name"],
)
def test_labels_of_a_subclass(subclass: Any, args: Any, kwargs: Any, has_name: bool) -> None:
    model = subclass(small_config("llama"))
    expected = model(*args, **kwargs).loss

    def program(adapter: Adapter) -> None:
        output = fused(model, adapter)(*args, **kwargs)
        torch.testing.assert_close(output.loss, expected)
        assert is_fused(output) == has_name

    simulate(2, program)


@pytest.mark.slow
@pytest.mark.parametrize("return_dict", [True, False])
def test_fields_of_the_output_keep_their_positions(return_dict: bool) -> None:
    model = small_model("mixtral", output_router_logits=True)
    expected = model(**BATCH, return_dict=return_dict)

    def program(adapter: Adapter) -> None:
        output = fused(model, adapter)(**BATCH, return_dict=return_dict)
        assert len(output) == len(expected) == 4
        torch.testing.assert_close(output[:2], expected[:2])
        torch.testing.assert_close(full_tensor(output[3]), expected[3])
        assert (output[2].shape, output[2].dtype) == (expected[2].shape, expected[2].dtype)
        with pytest.raises(ArgumentError, match="needs the logits"):
            output[2].logsumexp(-1)

    simulate(2, program)


@pytest.mark.slow
def test_using_the_logits_of_the_output_raises() -> None:
    model = small_model()

    def program(adapter: Adapter) -> None:
        output = fused(model, adapter)(**BATCH, output_hidden_states=True)
        logits, sharded = output.logits, output.hidden_states[-1][..., :1]
        assert "shape=(2, 41, 128)" in repr(output["logits"])
        with torch.inference_mode():
            assert logits.to("cpu", torch.float16).dtype == torch.float16
        half = logits.half()
        assert (half.shape, half.dtype) == (logits.shape, torch.float16)
        uses: list[Callable[[Tensor], object]] = [
            lambda x: x.float().logsumexp(-1),
            lambda x: x.detach().argmax(-1),
            lambda x: x[:, :-1],
            lambda x: x.view(-1, 128),
            lambda x: 0 * x,
            lambda x: sharded * x,
            lambda x: torch.cat([x, x]),
            lambda x: torch.empty(x.shape).copy_(x),
            lambda x: x.cpu().numpy(),
            lambda x: x.tolist(),
        ]
        for copy in (logits, half, deepcopy(logits), pickle.loads(pickle.dumps(logits))):
            for use in uses:
                with pytest.raises(
                    ArgumentError, match=r"the logits.*rank.*\. Pass fused_loss=False"
                ):
                    use(copy)

    simulate(2, program)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_logits_of_the_output_keep_nothing_alive() -> None:
    model = converted_for_training(RawDDPAdapter())
    references = []
    model.lm_head.register_forward_pre_hook(lambda _, args: references.append(weakref.ref(args[0])))
    logits = model(**BATCH).logits
    gc.collect()
    assert [reference() for reference in references] == [None]
    assert logits.grad_fn is None


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", ["unused parameters", "static graph", "fsdp2"])
@pytest.mark.ranks(2, timeout=120)
def test_logits_of_the_output_pass_through_wrappers(wrapper: str) -> None:
    model = converted_for_training(RawDDPAdapter())
    if wrapper == "fsdp2":
        policy = MixedPrecisionPolicy(output_dtype=torch.float64)
        wrapped = fully_shard(model, mp_policy=policy)
    elif wrapper == "static graph":
        wrapped = DistributedDataParallel(model, static_graph=True)
    else:
        wrapped = DistributedDataParallel(model, find_unused_parameters=True)
    train(wrapped)
    check_trained(model)
    assert is_fused(wrapped(**BATCH))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_no_allocation_grows_with_tokens_times_vocabulary() -> None:
    check_allocations()


def test_memory_is_also_saved_in_single_process() -> None:
    check_allocations()
    for head in HEADS.values():
        original = small_model(head)
        results = loss_and_gradient(fused(original, RawDDPAdapter()), BATCH)
        torch.testing.assert_close(results, loss_and_gradient(original, BATCH))


def check_allocations() -> None:
    exchange, batch = Exchange(Ring, RawDDPAdapter()), make_batch("plain", 128)

    def largest_allocation(head: str, *, fused_loss: bool) -> int:
        model = small_model(HEADS[head], vocab_size=2**12)
        context_parallel(model, exchange, fused_loss=fused_loss)
        with profile(profile_memory=True, acc_events=True) as profiler:
            model(**batch).loss.backward()
        return max(int(event.self_cpu_memory_usage) for event in profiler.events())

    weight_bytes = 2**12 * 32 * 4
    for head in HEADS:
        assert largest_allocation(head, fused_loss=True) < 1.1 * weight_bytes
        assert largest_allocation(head, fused_loss=False) >= 4 * weight_bytes


@pytest.mark.slow
def test_gradient_of_the_embedding_is_not_copied() -> None:
    def program(adapter: Adapter) -> bool:
        weight, addresses = nn.Parameter(torch.ones(128, 4)), []
        tokens = shard(BATCH["input_ids"], Exchange(Ring, adapter), {1: 0})
        output: Any = F.embedding(tokens, weight)
        lookup = output.grad_fn.next_functions[0][0]
        lookup.register_hook(lambda grads, _: addresses.append(grads[0].data_ptr()))
        output.sum().backward()
        return weight.grad is not None and addresses == [weight.grad.data_ptr()]

    assert all(simulate(2, program))


def converted_for_training(adapter: Adapter) -> Any:
    return fused(small_model(), adapter)


def train(model: Any) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(2):
        model(**BATCH).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def check_trained(model: Any) -> None:
    reference = small_model()
    train(reference)
    weights = [p.full_tensor() if isinstance(p, DTensor) else p for p in model.parameters()]
    torch.testing.assert_close(weights, list(reference.parameters()))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_copies() -> None:
    original = converted_for_training(RawDDPAdapter())
    for model in (deepcopy(original), pickle.loads(pickle.dumps(original))):
        train(DistributedDataParallel(model, find_unused_parameters=True))
        check_trained(model)
        assert is_fused(model(**BATCH))


@pytest.mark.sample("ranks=2-root")
@pytest.mark.parametrize("owner", ["root", "head", "head and norm"])
@pytest.mark.ranks(2, timeout=120)
def test_fsdp2(owner: str) -> None:
    for uses_loop in (False, True):
        model = converted_for_training(RawDDPAdapter())
        if uses_loop:
            model.lm_head.register_forward_hook(lambda _head, _args, logits: 1 * logits)
        heads = {"head": [model.lm_head], "head and norm": [[model.model.norm, model.lm_head]]}
        for module in (*model.model.layers, *heads.get(owner, ()), model):
            fully_shard(module)
        train(model)
        check_trained(model)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_weight_that_fsdp2_frees_before_the_loss_is_rejected() -> None:
    model = small_model("bert", "ForMaskedLM", is_decoder=False, tie_word_embeddings=False)
    context_parallel(model, Exchange(Ring, RawDDPAdapter()), fused_loss=True)
    for module in (model.cls, model):
        fully_shard(module)
    with pytest.raises(ArgumentError, match="freed before the loss"):
        model(**BATCH)


@pytest.mark.slow
@pytest.mark.parametrize("returns_output", [False, True], ids=["loss", "whole output"])
@pytest.mark.ranks(2, timeout=120)
def test_lightning(returns_output: bool, world_size: int) -> None:
    class FineTune(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = converted_for_training(LightningAdapter(self))

        def training_step(self, _: Tensor) -> Any:
            output = self.model(**BATCH)
            return output if returns_output else output.loss

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.5)

    module, steps = FineTune(), torch.arange(2 * world_size)
    options: Any = {"accelerator": "cpu", "strategy": "ddp", "plugins": [GroupEnvironment()]}
    trainer = pl.Trainer(devices=world_size, max_epochs=1, barebones=True, **options)
    trainer.fit(module, DataLoader(TensorDataset(steps)))
    check_trained(module.model)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_fabric(world_size: int) -> None:
    fabric = Fabric(
        accelerator="cpu", devices=world_size, strategy="ddp", plugins=[GroupEnvironment()]
    )
    fabric.launch()
    model = fabric.setup(converted_for_training(FabricAdapter(fabric)))
    train(model)
    check_trained(model)


@pytest.mark.slow
@accelerator.ranks(2)
def test_no_further_synchronization_on_an_accelerator() -> None:
    exchange, device = Exchange(Ring, RawDDPAdapter()), accelerator.device()
    batch = {name: x.to(device) for name, x in BATCH.items()}
    for model_type in HEADS.values():
        model = small_model(model_type)
        expected, _ = loss_and_gradient(model, BATCH)
        context_parallel(model.to(device), exchange, fused_loss=True)
        for _ in range(3):  # The first three steps also compare plain operands.
            loss_and_gradient(model, batch)
        with accelerator.host_syncs() as syncs:
            loss, _ = loss_and_gradient(model, batch)
        # As without the fused loss, the batches are compared and the mask is read.
        assert len(syncs) == 2, syncs
        torch.testing.assert_close(loss.cpu(), expected)


@pytest.mark.matrix
@pytest.mark.ranks(2, timeout=240)
def test_compiled_model() -> None:
    model = converted_for_training(RawDDPAdapter())
    compiled: Any = torch.compile(model, backend="aot_eager")
    train(DistributedDataParallel(compiled))
    check_trained(model)
    assert is_fused(compiled(**BATCH))
    with torch.no_grad():
        assert not is_fused(compiled.eval()(**BATCH))
