"""Tests that the user's code inside a layer never sees a shard."""

from __future__ import annotations

from functools import wraps
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.parallel import (
    context_parallel,
    full_tensor,
)
from tests.support.context_jobs import (
    Job,
    check,
    meshes,
    rejects_gathers,
)
from tests.support.language_models import (
    small_model,
)


@pytest.mark.parametrize(
    "model_type", ["llama", pytest.param("gemma4_text", marks=pytest.mark.matrix)]
)
@pytest.mark.parametrize("name", ["layers.0", "layers.0.mlp", "layers.1.self_attn.q_proj", "norm"])
@rejects_gathers
def test_hooks_see_full_tensors_and_only_real_calls(model_type: str, name: str) -> None:
    def job(model: Any, x: Tensor) -> tuple[Tensor, ...]:
        seen: list[Tensor] = []
        module = model.model.get_submodule(name)
        module.register_forward_hook(lambda _, args, output: seen.append(output))
        loss = model(input_ids=x, labels=x).loss
        (activation,) = seen
        loss = loss + activation[:, -3].square().mean()
        return loss, activation, *torch.autograd.grad(loss, activation, retain_graph=True)

    check(small_model(model_type, initializer_range=0.02).double(), job, (1, 3))


class Router(nn.Module):
    """Keeps an auxiliary loss, counts its calls, and mixes tokens only beyond a capacity."""

    def __init__(self, mlp: nn.Module) -> None:
        super().__init__()
        self.mlp, self.calls = mlp, nn.Buffer(torch.zeros(()))

    def forward(self, x: Tensor) -> Any:
        self.calls.add_(1)
        self.auxiliary = x.mean(1).square().sum()
        return self.mlp(x) * (torch.ones_like(x[..., :1]).cumsum(1) < 20)


def custom_module(model: Any, x: Tensor) -> tuple[Tensor, ...]:
    router = model.model.layers[0].mlp = Router(model.model.layers[0].mlp)
    return model(x, labels=x).loss + router.auxiliary, router.calls


def checkpointed_custom_module(model: Any, x: Tensor) -> tuple[Tensor, ...]:
    model.gradient_checkpointing_enable()
    model.model.layers[0].mlp = Router(model.model.layers[0].mlp)
    return (model(x, labels=x).loss,)


def patched_forward(model: Any, x: Tensor) -> tuple[Tensor, ...]:
    mlp, inputs = model.model.layers[0].mlp, []
    original = mlp.forward

    @wraps(original)
    def record(y: Tensor) -> Any:
        inputs.append(y)
        return original(y)

    mlp.forward = record
    return model(x, labels=x).loss, inputs[-1]


def gradient_hooks(model: Any, x: Tensor) -> tuple[Tensor, ...]:
    for module in (model.model.layers[0].mlp.up_proj, model.lm_head):
        module.weight.register_hook(lambda grad: grad.clamp(-1e-3, 1e-3))
    return (model(x, labels=x).loss,)


def functional_weights(model: Any, x: Tensor) -> tuple[Tensor, ...]:
    name = "model.layers.0.mlp.up_proj.weight"
    weight = model.get_parameter(name).detach().requires_grad_()
    loss = torch.func.functional_call(model, {name: weight}, x, {"labels": x}).loss
    return loss, *torch.autograd.grad(loss, weight, retain_graph=True)


@pytest.mark.sample("(1, 2)-custom_module", "(1, 2)-patched_forward")
@pytest.mark.parametrize(
    "job",
    [
        custom_module,
        checkpointed_custom_module,
        patched_forward,
        gradient_hooks,
        functional_weights,
    ],
)
@meshes
@rejects_gathers
def test_user_code_inside_a_layer_sees_full_tensors(job: Job, shape: tuple[int, int]) -> None:
    check(small_model(), job, shape)


@pytest.mark.ranks(2)
@rejects_gathers
def test_shards_share_the_random_weights_of_an_adapter() -> None:
    from peft import LoHaConfig, get_peft_model

    config = LoHaConfig(target_modules=["up_proj"], rank_dropout=0.5, init_weights=False)
    model = context_parallel(get_peft_model(small_model(), config), Exchange(Ring, RawDDPAdapter()))
    logits = full_tensor(model.train()(torch.full((1, 8), 5)).logits)
    torch.testing.assert_close(logits, logits[:, :1].expand_as(logits), rtol=0, atol=1e-4)
