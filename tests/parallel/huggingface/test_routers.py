"""Tests of the router logits and the auxiliary loss of models with experts."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import Tensor

from collectives import Adapter, Exchange, Ring
from collectives.parallel import (
    context_parallel,
)
from collectives.testing import simulate
from tests.support.context_jobs import (
    BATCHES,
    saved_bytes,
)
from tests.support.language_models import (
    Batch,
    make_batch,
    router_step,
    sharding_error,
    small_model,
)
from tests.support.sharded import gather_debug_mode

# Their routers return (tokens, experts), among other results, from a layer or from a block.
ARCHITECTURES = ["qwen3_moe", "gpt_oss", "jamba", "llama4_text", "deepseek_v3", "granitemoe"]


@pytest.mark.parametrize("checkpointing", [{}, {"use_reentrant": False}, {"use_reentrant": True}])
def test_logits_and_losses_are_exact(checkpointing: dict[str, bool]) -> None:
    model = small_model("mixtral", router_aux_loss_coef=1.0)
    if checkpointing:
        model.gradient_checkpointing_enable(checkpointing)
    with gather_debug_mode("ignore"):  # The job and the loss gather a few numbers per token.
        assert sharding_error(model, BATCHES[:2], 3, router_step) < 1e-5


@pytest.mark.matrix
@pytest.mark.parametrize("name", ARCHITECTURES)
def test_other_architectures_on_two_axes(name: str) -> None:
    model = small_model(name)
    assert sharding_error(model, BATCHES[1:2], (2, 2), router_step, axis=(0, 1)) < 1e-5


def test_autograd_grad_through_the_logits_alone_or_with_the_loss() -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        output = model(**batch, output_router_logits=True)
        weights = [layer.mlp.gate.weight for layer in model.model.layers]
        alone = torch.autograd.grad(output.aux_loss, weights, retain_graph=True)
        gradient = torch.cat([*alone, *torch.autograd.grad(output.loss, weights)])
        return gradient, gradient  # The first must be right on every rank.

    model = small_model("mixtral", router_aux_loss_coef=1.0)
    assert sharding_error(model, BATCHES[1:2], 2, step) < 1e-5


@pytest.mark.parametrize("kind", ["plain", "padded"])
def test_memory_is_divided_with_the_auxiliary_loss(kind: str) -> None:
    original = small_model("mixtral", output_router_logits=True)
    batch = make_batch(kind, 256)

    def program(adapter: Adapter) -> int:
        return saved_bytes(context_parallel(deepcopy(original), Exchange(Ring, adapter)), batch)

    assert max(simulate(4, program)) < 0.35 * saved_bytes(original, batch)
