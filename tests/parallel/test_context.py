"""Tests that compare context_parallel on simulated ranks with the unconverted model."""

from __future__ import annotations

import pickle
import re
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.nn import zigzag
from collectives.parallel import context_parallel
from collectives.testing import simulate
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    make_batch,
    relative_error,
    sharding_error,
    small_config,
    small_model,
)

BATCHES = [make_batch(kind) for kind in ("plain", "padded", "packed")]
HOW_TO = Path(__file__).parents[2] / "docs/howto/context_parallel.md"


def documented_architectures() -> list[Any]:
    """Return the model types in the how-to's table, each with the documented result."""
    rows = re.findall(r"^\| (exact|refused: .*?) \| (.*) \|$", HOW_TO.read_text(), re.MULTILINE)
    assert rows
    quick = ("qwen2", "mistral", "gpt2", "gemma2", "bart")
    return [
        pytest.param(name, result, id=name, marks=() if name in quick else pytest.mark.matrix)
        for result, names in rows
        for name in names.split(", ")
    ]


@pytest.mark.parametrize(("model_type", "result"), documented_architectures())
def test_architecture_behaves_as_documented(model_type: str, result: str) -> None:
    model = small_model(model_type)
    if "gemma4" in model_type:
        # It does not scale its attention scores, which amplifies rounding errors in float32.
        model = small_model(model_type, initializer_range=0.02).double()
    model.train(model_type != "phimoe")  # In training mode, its router is random.
    if result == "exact":
        assert sharding_error(model, BATCHES) < 1e-5
    else:
        with pytest.raises(ArgumentError, match=result.removeprefix("refused: ").strip("`")):
            sharding_error(model, BATCHES)


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_padding_packing_sparse_labels_and_any_length(size: int) -> None:
    batches = [*BATCHES, make_batch("prompt", 60), make_batch("plain", 2)]
    assert sharding_error(small_model(), batches, size) < 1e-5


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_gradient_checkpointing(use_reentrant: bool) -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        model.gradient_checkpointing_enable({"use_reentrant": use_reentrant})
        return loss_and_gradient(model, batch)

    assert sharding_error(small_model("mistral"), BATCHES, 3, step) < 1e-5


def test_lora() -> None:
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False)
    model = get_peft_model(small_model(), config)
    assert sharding_error(model, BATCHES) < 1e-5

    def program(adapter: Adapter) -> int:
        sharded = context_parallel(deepcopy(model), Exchange(Ring, adapter))
        return len(sharded(**make_batch("plain", 12)).logits[0])

    assert simulate(2, program) == [6, 6]


def test_peft_methods_that_depend_on_the_full_sequence_are_refused() -> None:
    from peft import LoraConfig, PrefixTuningConfig, get_peft_model

    for config in (
        LoraConfig(task_type="CAUSAL_LM", alora_invocation_tokens=[1, 2]),
        PrefixTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2),
    ):
        with pytest.raises(ArgumentError, match="use plain LoRA"):
            sharding_error(get_peft_model(small_model(), config), BATCHES)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_bf16(dtype: torch.dtype) -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        with torch.autocast("cpu", enabled=dtype == torch.float32):
            return loss_and_gradient(model, batch)

    assert sharding_error(small_model().to(dtype), BATCHES, 2, step) < 0.02


@pytest.mark.parametrize(
    "rope",
    [
        {"rope_type": "dynamic"},
        {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [3.0] * 4},
    ],
)
def test_rotary_embeddings_that_depend_on_the_sequence_length(rope: dict[str, Any]) -> None:
    model = small_model(max_position_embeddings=36, rope_parameters={**rope, "factor": 4.0})
    assert sharding_error(model, BATCHES) < 1e-5


def test_positions_derived_from_the_mask_must_be_explicit_with_left_padding() -> None:
    model, (plain, padded, _) = small_model("opt"), BATCHES
    with pytest.raises(ArgumentError, match="pad on the right, or pass position_ids"):
        sharding_error(model, [padded])
    right_padded = {name: x[1:] for name, x in padded.items()}
    explicit = padded | {"position_ids": padded["attention_mask"].cumsum(1)}
    assert sharding_error(model, [plain, right_padded, explicit]) < 1e-5


def test_packing_is_refused_if_the_model_does_not_separate_documents() -> None:
    def force_mask(_: nn.Module, args: Any, kwargs: dict[str, Any]) -> Any:
        if kwargs["attention_mask"] is None:
            kwargs["attention_mask"] = torch.ones_like(kwargs["input_ids"])
        return args, kwargs

    model = small_model()
    model.model.register_forward_pre_hook(force_mask, with_kwargs=True)
    with pytest.raises(ArgumentError, match="does not separate packed documents"):
        sharding_error(model, [make_batch("packed")])


@pytest.mark.matrix
def test_multimodal_model_with_text_inputs() -> None:
    vision = {"hidden_size": 24, "intermediate_size": 8, "num_hidden_layers": 1, "image_size": 256}
    model = small_model("gemma3", text_config=small_config("gemma3_text"), vision_config=vision)
    assert sharding_error(model, BATCHES) < 1e-5


def test_data_parallel_replicas_may_differ_in_padding_and_length() -> None:
    model, batch = small_model(), make_batch("padded")
    loss, gradient = loss_and_gradient(model, batch)

    def program(adapter: Adapter) -> tuple[Tensor, Tensor]:
        exchange = Exchange(Mesh((2, 2), axes=("context", "data"), periodic=True), adapter)
        local = {name: x[1:, :-2] if exchange.rank % 2 else x[:1] for name, x in batch.items()}
        return loss_and_gradient(context_parallel(deepcopy(model), exchange, axis="context"), local)

    losses, gradients = zip(*simulate(4, program), strict=True)
    torch.testing.assert_close(losses, [loss] * 4)
    assert relative_error(torch.stack(gradients).mean(0), gradient) < 1e-5


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda x: x + 0 * x.roll(1, 1), r"layers.1.mlp \(LlamaMLP\) exactly: it mixes tokens"),
        (lambda x: x - 1e-6 * x.mean(1, keepdim=True), "mixes tokens"),
        (lambda x: x * torch.arange(x.size(1))[:, None], "position_ids"),
        (lambda x: x * (x.size(1) - 8), "position_ids"),
    ],
)
def test_unknown_layers_are_refused(function: Any, message: str, dtype: torch.dtype) -> None:
    model = small_model().to(dtype)
    model.model.layers[1].mlp.register_forward_hook(lambda _, args, output: function(output))
    with pytest.raises(ArgumentError, match=message):
        sharding_error(model, BATCHES)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"attention_dropout": 0.1}, "LlamaAttention.*attention_dropout=0"),
        ({"output_router_logits": True}, "output_router_logits"),
        ({"is_causal": False}, "neither causal nor"),
    ],
)
def test_unsupported_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ArgumentError, match=message):
        sharding_error(small_model(**options), BATCHES)


def test_custom_loss_and_unknown_attention_options_are_refused() -> None:
    model = small_model()
    model.loss_function = lambda logits, **_: logits.square().mean()
    with pytest.raises(ArgumentError, match="not next-token cross-entropy"):
        sharding_error(model, BATCHES)
    model.model.layers[0].self_attn.register_forward_pre_hook(
        lambda _, args, kwargs: (args, kwargs | {"sinks": torch.zeros(4)}), with_kwargs=True
    )
    with pytest.raises(ArgumentError, match="does not support sinks"):
        sharding_error(model, BATCHES)


def test_invalid_calls_are_rejected() -> None:
    original, (plain, padded, packed) = small_model(), BATCHES

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = context_parallel(deepcopy(original), exchange)
        for other, message in [(nn.Identity(), "expected a causal"), (model, "already converted")]:
            with pytest.raises(ArgumentError, match=message):
                context_parallel(other, exchange)
        cases: list[tuple[dict[str, Any], str]] = [
            (plain | {"token_type_ids": plain["labels"]}, "token_type_ids is not supported"),
            (plain | {"ignore_index": 0}, "ignore_index is not supported"),
            (plain | {"is_causal": False}, "is_causal is not supported"),
            (plain | {"position_ids": torch.arange(41)[None] / 4}, "must be integers"),
            (plain | {"attention_mask": torch.ones(2, 1, 41, 41)}, "4-D mask"),
            (packed | {"attention_mask": torch.ones(2, 41)}, "omit attention_mask"),
            (padded | {"labels": plain["labels"]}, "predictions made from padding"),
        ]
        for batch, message in cases:
            with pytest.raises(ArgumentError, match=message):
                model(**batch)
        with pytest.raises(ExchangeMismatch, match="distributed_sampler"):
            model(**{name: x.roll(exchange.rank, 0) for name, x in plain.items()})
        model(**plain).loss.backward()
        torch.optim.SGD(model.parameters(), lr=1e-3).step()  # The gradients were not reduced.
        with pytest.raises(ExchangeMismatch, match="different weights"):
            model(**plain)

    simulate(2, program)


def test_outputs() -> None:
    original, tokens = small_model(), make_batch("plain", 12)["input_ids"]
    expected = original(tokens, labels=tokens, num_items_in_batch=7, output_hidden_states=True)

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = context_parallel(deepcopy(original), exchange)
        output = model(tokens, labels=tokens, num_items_in_batch=7, output_hidden_states=True)
        full = (expected.logits, *expected.hidden_states)
        shards = [zigzag(x, exchange.rank, 3, dim=1) for x in full]
        torch.testing.assert_close([output.logits, *output.hidden_states], shards)
        torch.testing.assert_close(output[0], expected.loss)
        assert model(tokens, labels=torch.full_like(tokens, -100)).loss == 0

    simulate(3, program)


def test_generation_copies_and_saved_model(tmp_path: Path) -> None:
    original = small_model("mistral")
    model = context_parallel(deepcopy(original), Exchange(Ring, RawDDPAdapter(alone=True)))
    prompt = {name: x for name, x in make_batch("padded").items() if name != "labels"}
    with pytest.warns(UserWarning, match="called without labels"):
        torch.testing.assert_close(model(**prompt).logits, original(**prompt).logits)
    for copy in (deepcopy(model), pickle.loads(pickle.dumps(model))):
        torch.testing.assert_close(*(loss_and_gradient(m, BATCHES[0]) for m in (copy, original)))

    model.save_pretrained(tmp_path)
    assert all("collectives" not in path.read_text() for path in tmp_path.glob("*.json"))
    loaded = type(original).from_pretrained(tmp_path)
    torch.testing.assert_close(loaded.state_dict(), original.state_dict())
    expected = original.generate(**prompt, max_new_tokens=4)
    for other in (model, loaded):
        assert other.generate(**prompt, max_new_tokens=4, use_cache=True).equal(expected)
