"""Tests of when a layer runs on local tensors, and that it is then exact."""

from __future__ import annotations

from copy import deepcopy
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError
from collectives.parallel import (
    context_parallel,
    full_tensor,
)
from collectives.testing import simulate
from tests.support.context_jobs import (
    BATCHES,
    TOKENS,
    check,
    meshes,
    rejects_gathers,
    run,
)
from tests.support.language_models import (
    Batch,
    loss_and_gradient,
    sharding_error,
    small_model,
)


@pytest.mark.sample("False")
@pytest.mark.parametrize("use_reentrant", [False, True])
def test_gradient_checkpointing(use_reentrant: bool) -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        model.gradient_checkpointing_enable({"use_reentrant": use_reentrant})
        return loss_and_gradient(model, batch)

    assert sharding_error(small_model("mistral"), BATCHES, 3, step) < 1e-5


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_bf16(dtype: torch.dtype) -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        with torch.autocast("cpu", enabled=dtype == torch.float32):
            return loss_and_gradient(model, batch)

    assert sharding_error(small_model().to(dtype), BATCHES, 2, step) < 0.02


@pytest.mark.slow
def test_a_checkpoint_replays_a_layer_as_it_ran_despite_later_calls() -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        model.gradient_checkpointing_enable({"use_reentrant": False})
        loss = sum(model(**batch, output_router_logits=x).loss for x in (False, True, False))
        loss.backward()
        return loss.detach(), model.lm_head.weight.grad

    assert sharding_error(small_model("jamba"), BATCHES[:1], 2, step) < 1e-5


@pytest.mark.slow
def test_outputs_from_inside_the_layers() -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        output = model(**batch, output_router_logits=True, output_attentions=True)
        loss = output.loss + output.attentions[1][..., 3].sum() + output.router_logits[0][7, 1]
        return loss.detach(), torch.autograd.grad(loss, model.get_input_embeddings().weight)[0]

    model = small_model("mixtral")
    model.set_attn_implementation("eager")
    assert sharding_error(model, BATCHES[:2], 2, step) < 1e-5
    assert sharding_error(small_model("mixtral", output_router_logits=True), BATCHES) < 1e-5


@pytest.mark.sample("(1, 2)")
@meshes
@rejects_gathers
def test_gradients_of_parameters_are_exact_with_autograd_grad(shape: tuple[int, int]) -> None:
    def job(model: Any, x: Tensor) -> tuple[Tensor, ...]:
        loss = model(input_ids=x, labels=x).loss + model(input_ids=x.flip(1), labels=x).loss
        return loss, *torch.autograd.grad(loss, list(model.parameters()), retain_graph=True)

    check(small_model(), job, shape)


@rejects_gathers
def test_calls_can_be_backpropagated_separately() -> None:
    def job(model: Any, x: Tensor) -> tuple[Tensor, ...]:
        first, second = (model(input_ids=y, labels=y).loss for y in (x, x.flip(1)))
        first.backward()
        return (second,)

    check(small_model(), job, (1, 2))


@pytest.mark.slow
@pytest.mark.ranks(2)
@pytest.mark.parametrize("lora", [False, True])
@rejects_gathers
def test_builtin_layers_are_local_and_do_not_advance_the_generator_without_dropout(
    lora: bool,
) -> None:
    from peft import LoraConfig, get_peft_model

    model = small_model()
    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM")) if lora else model
    context_parallel(model, Exchange(Ring, RawDDPAdapter()))
    state = torch.get_rng_state()
    with patch.object(functional, "silu", wraps=functional.silu) as silu:
        model(TOKENS[0, :, :40], output_hidden_states=True)  # This installs hooks of transformers.
    assert silu.call_args.args[0].size(1) == 20
    assert torch.get_rng_state().equal(state)


@rejects_gathers
def test_double_backward_is_rejected() -> None:
    original = small_model()

    def program(adapter: Adapter) -> None:
        model = context_parallel(deepcopy(original), Exchange(Ring, adapter))
        loss = model(input_ids=TOKENS[0], labels=TOKENS[0]).loss
        with pytest.raises(ArgumentError, match="create_graph=True"):
            torch.autograd.grad(loss, model.model.layers[1].mlp.up_proj.weight, create_graph=True)

    simulate(2, program)


@pytest.mark.slow
@pytest.mark.ranks(2, 3, 4, timeout=120)
@rejects_gathers
def test_dropout_with_ranks_that_were_seeded_differently(world_size: int) -> None:
    shape = (2, 2) if world_size == 4 else (1, world_size)
    exchange = Exchange(Mesh(shape, axes=("data", "context"), periodic=True), RawDDPAdapter())
    model = context_parallel(small_model("gpt2", resid_pdrop=0.5), exchange, axis="context")
    for layer in model.transformer.h:  # Each layer now adds only its dropout mask to its input.
        for projection, bias in ((layer.attn.c_proj, 0), (layer.mlp.c_proj, 100)):
            nn.init.zeros_(projection.weight)
            nn.init.constant_(projection.bias, bias)

    # A head on replicated values drops the same features on all ranks of a replica.
    torch.manual_seed(exchange.rank)
    with torch.no_grad():
        states = model(TOKENS[0, :, :36], output_hidden_states=True).hidden_states
        head = functional.dropout(torch.ones(1, 64))
        again = model(TOKENS[0, :, :36], output_hidden_states=True).hidden_states
    assert len(exchange.all_gather(head, axis="context").unique(dim=0)) == 1
    assert len(exchange.all_gather(head, axis="data").unique(dim=0)) == shape[0]
    # Within the layers, no two tokens or calls share a mask.
    masks = torch.cat([full_tensor(x[1] - x[0]) > 100 for x in (states, again)]).flatten(0, 1)
    assert len(masks.unique(dim=0)) == len(masks)

    def gradient(**checkpointing: bool) -> Tensor:
        model = context_parallel(small_model("gpt2", resid_pdrop=0.5), exchange, axis="context")
        if checkpointing:
            model.gradient_checkpointing_enable(checkpointing)
        torch.manual_seed(exchange.rank)
        return run(lambda m, x: (m(x, labels=x).loss,), model, TOKENS[0])[1]

    for use_reentrant in (False, True):
        torch.testing.assert_close(gradient(use_reentrant=use_reentrant), gradient())


def plain_call(model: Any) -> None:
    model(**BATCHES[1])


def with_a_hook(model: Any) -> None:
    for layer in model.model.layers:
        layer.mlp.up_proj.register_forward_hook(lambda *_: None)
    plain_call(model)


def test_obstacles_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    original = small_model(num_hidden_layers=1)

    def program(adapter: Adapter) -> None:
        with_a_hook(context_parallel(deepcopy(original), Exchange(Ring, adapter)))

    with caplog.at_level("DEBUG", logger="collectives.parallel"):
        simulate(2, program)
    assert "layers.0 runs on sharded tensors: USER_CODE" in caplog.messages


def test_a_checkpoint_replays_a_layer_with_attention_weights_as_it_ran() -> None:
    def step(model: Any, batch: Batch) -> tuple[Tensor, Tensor]:
        model.gradient_checkpointing_enable({"use_reentrant": False})
        losses = []
        for output_attentions in (False, True, False):
            model.config.output_attentions = output_attentions
            losses.append(model(**batch).loss)
        loss = torch.stack(losses).sum()
        loss.backward()
        return loss.detach(), model.lm_head.weight.grad

    model = small_model(num_hidden_layers=1)
    model.set_attn_implementation("eager")
    assert sharding_error(model, BATCHES[:1], 2, step) < 1e-5
