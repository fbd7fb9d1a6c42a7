"""Tests that compare whole architectures of transformers with the unconverted model."""

from __future__ import annotations

import pickle
from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.flop_counter import FlopCounterMode

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError, GatherWarning
from collectives.parallel import (
    context_parallel,
    to_local,
)
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.context_jobs import (
    BATCHES,
    documented_architectures,
    model_and_batches,
    rejects_gathers,
    saved_bytes,
)
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    make_batch,
    relative_error,
    sharding_error,
    small_model,
)
from tests.support.sharded import gather_debug_mode

ARCHITECTURES = ["qwen3_5_text", "mamba2", "gemma2", "gpt_oss", "gemma3"]
BOTH_AXES: dict[str, Any] = {"size": (2, 2), "axis": (0, 1)}


def architecture_cases() -> list[Any]:
    quick = ("qwen2", "mistral", "gpt2", "bart", "bloom", "llama4_text")
    return [
        pytest.param(name, result, id=name, marks=() if name in quick else pytest.mark.matrix)
        for name, result in documented_architectures().items()
    ]


@pytest.mark.sample("mistral")
@pytest.mark.parametrize(("model_type", "result"), architecture_cases())
def test_architecture_behaves_as_documented(model_type: str, result: str) -> None:
    model = small_model(model_type)
    if "gemma4" in model_type:
        # It does not scale its attention scores, which amplifies rounding errors in float32.
        model = small_model(model_type, initializer_range=0.02).double()
    model.train(model_type != "phimoe")  # In training mode, its router is random.
    if result == "sharded tensors":
        with gather_debug_mode("warn", 2048), pytest.warns(GatherWarning):
            assert sharding_error(model, BATCHES) < 1e-5
        return
    with gather_debug_mode("error", 2048):
        assert sharding_error(model, BATCHES) < 1e-5
        if result == "`ring_attention`":
            assert sharding_error(model, BATCHES[:1], method="ring") < 1e-5
            assert sharding_error(model, BATCHES[-1:], method="ulysses") < 1e-5
        elif result == "their own attention":
            with pytest.raises(ArgumentError, match="ring attention cannot reproduce"):
                sharding_error(model, BATCHES, method="ring")


@pytest.mark.sample("{'size': 3}-qwen3_5_text")
@pytest.mark.parametrize("name", ARCHITECTURES)
@pytest.mark.parametrize(
    "options",
    [pytest.param({"size": 2}, marks=pytest.mark.matrix), {"size": 3}, BOTH_AXES],
    ids=str,
)
@rejects_gathers
def test_architectures_that_the_ring_does_not_support(name: str, options: dict[str, Any]) -> None:
    model, batches = model_and_batches(name)
    assert sharding_error(model, batches, **options) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("name", ARCHITECTURES)
@rejects_gathers
def test_one_and_five_ranks_and_bf16(name: str) -> None:
    model, batches = model_and_batches(name, BATCHES[1:2])
    assert sharding_error(model, batches, 1) < 1e-5
    with gather_debug_mode("ignore"):  # Most of these models have only four heads.
        assert sharding_error(model, batches, 5) < 1e-5
    assert sharding_error(model.bfloat16(), batches, 2) < 0.02


@pytest.mark.slow
@pytest.mark.parametrize("name", ARCHITECTURES)
@pytest.mark.ranks(2, timeout=120)
@rejects_gathers
def test_memory_and_computation_are_divided(name: str) -> None:
    original, (batch,) = model_and_batches(name, [make_batch("plain", 256, batch_size=1)])
    exchange = Exchange(Ring, RawDDPAdapter())
    model = context_parallel(deepcopy(original), exchange)
    (loss, gradient), expected = (loss_and_gradient(m, batch) for m in (model, original))
    mean = exchange.all_reduce(gradient) / 2
    torch.testing.assert_close((loss, mean), expected, rtol=1e-4, atol=1e-5)
    assert saved_bytes(model, batch) < 0.6 * saved_bytes(original, batch)

    def flops(model: Any) -> int:
        with FlopCounterMode(display=False) as counter:
            model(**batch)
        return int(counter.get_total_flops())

    assert flops(model) < 0.6 * flops(original)


@pytest.mark.slow
@rejects_gathers
def test_a_model_with_an_unknown_mixer_still_divides_its_memory() -> None:
    original, batch = small_model("bloom"), make_batch("plain", 128)

    def program(adapter: Adapter) -> int:
        return saved_bytes(context_parallel(deepcopy(original), Exchange(Ring, adapter)), batch)

    with gather_debug_mode("ignore"):
        assert max(simulate(2, program)) < 0.6 * saved_bytes(original, batch)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3_5_text", "gpt_oss"])
@rejects_gathers
def test_a_data_parallel_axis(name: str) -> None:
    model, batches = small_model(name), [make_batch("padded"), make_batch("plain", 30)]
    expected = [loss_and_gradient(model, batch)[1] for batch in batches]

    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Mesh((2, 2), axes=("context", "data")), adapter)
        sharded = context_parallel(deepcopy(model), exchange, axis="context")
        return loss_and_gradient(sharded, batches[exchange.rank % 2])[1]

    assert relative_error(sum(simulate(4, program)) / 2, sum(expected)) < 1e-5  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.parametrize("use_reentrant", [False, True])
@pytest.mark.parametrize("name", ["qwen3_5_text", "gpt_oss", "recurrent_gemma"])
@rejects_gathers
def test_gradient_checkpointing(name: str, use_reentrant: bool) -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        model.gradient_checkpointing_enable({"use_reentrant": use_reentrant})
        return loss_and_gradient(model, batch)

    with gather_debug_mode("ignore"):
        assert sharding_error(small_model(name), BATCHES[1:2], 2, step) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gemma2", "qwen3_5_text", "gemma3"])
@rejects_gathers
def test_generation_and_other_models_are_not_affected(name: str) -> None:
    original, (batch, *_) = model_and_batches(name)
    prompt: Any = {key: x for key, x in batch.items() if key != "labels"}
    expected = original.generate(**prompt, max_new_tokens=2, use_cache=True)

    def program(adapter: Adapter) -> None:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        assert to_local(model(**batch).logits.detach()).size(1) < 41
        assert model.generate(**prompt, max_new_tokens=2, use_cache=True).equal(expected)
        assert type(original(**batch).logits) is Tensor

    simulate(2, program)


@pytest.mark.slow
@accelerator.ranks(3)
@pytest.mark.parametrize("name", [*ARCHITECTURES, "mixtral"])
@rejects_gathers
def test_on_an_accelerator(name: str) -> None:
    torch.backends.cudnn.allow_tf32 = False  # The reference runs its convolutions on the CPU.
    exchange, device = Exchange(Ring, RawDDPAdapter()), accelerator.device()
    original, (_, batch, _) = model_and_batches(name)
    expected_loss, expected = loss_and_gradient(original, batch)
    model = pickle.loads(pickle.dumps(context_parallel(original.to(device), exchange)))
    loss, gradient = loss_and_gradient(model, {key: x.to(device) for key, x in batch.items()})
    torch.testing.assert_close(loss.cpu(), expected_loss)
    assert relative_error(exchange.all_reduce(gradient).cpu() / 3, expected) < 1e-4
