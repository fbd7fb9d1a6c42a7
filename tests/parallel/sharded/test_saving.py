"""Autograd saves the source of a tile instead of the tile, and otherwise behaves as usual."""

from __future__ import annotations

import weakref
from collections.abc import Callable

import pytest
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from collectives.parallel.sharded.saving import call_without_saving
from tests.support.sharded import noise

WEIGHT = noise(3)
FUNCTIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "the tensor": torch.sin,
    "a view": lambda x: x.t()[1:, 2:].sin(),
    "its result": torch.exp,
    "the tensor twice": lambda x: x * x * WEIGHT,
}


def double(x: Tensor) -> Tensor:
    return torch.cat([x.t(), x.t()], dim=1).t()


def apply(function: Callable[[Tensor], Tensor], x: Tensor) -> Tensor:
    return call_without_saving(function, double(x), source=x, rebuild=double)


@pytest.mark.parametrize("name", FUNCTIONS)
def test_derivatives(name: str) -> None:
    x = noise(2, 3).requires_grad_()
    assert torch.autograd.gradcheck(lambda x: apply(FUNCTIONS[name], x), x)
    assert torch.autograd.gradgradcheck(lambda x: apply(FUNCTIONS[name], x), x)


@pytest.mark.parametrize("name", FUNCTIONS)
def test_nothing_but_the_graph_keeps_memory(name: str) -> None:
    x = noise(2, 3).requires_grad_()
    tile = double(x)
    tile_memory = weakref.ref(tile.untyped_storage())
    y = call_without_saving(FUNCTIONS[name], tile, source=x, rebuild=double)
    result_memory = weakref.ref(y.untyped_storage())
    del tile
    assert tile_memory() is None
    del y
    assert result_memory() is None


def test_checkpoint_frees_the_source() -> None:
    sources = []

    def function(x: Tensor) -> Tensor:
        source = 2 * x
        sources.append(weakref.ref(source.untyped_storage()))
        return apply(torch.sin, source)

    x = noise(2, 3).requires_grad_()
    y = checkpoint(function, x, use_reentrant=False)
    assert sources[0]() is None
    y.sum().backward()
    torch.testing.assert_close(x.grad, 4 * (2 * x).cos())


def test_outer_hook_may_change_the_strides() -> None:
    def repeat(x: Tensor) -> Tensor:
        return torch.cat([x, x], dim=2)

    x = noise(2, 3, 4, 5).to(memory_format=torch.channels_last).requires_grad_()
    with torch.autograd.graph.saved_tensors_hooks(Tensor.contiguous, lambda saved: saved):
        y = call_without_saving(torch.sin, repeat(x), source=x, rebuild=repeat)
    y.sum().backward()
    torch.testing.assert_close(x.grad, 2 * x.cos())


@pytest.mark.parametrize("modified", [0, 1], ids=["source", "weight"])
def test_modified_tensors_are_detected(modified: int) -> None:
    x = noise(2, 3).requires_grad_()
    weight = noise(3).requires_grad_()
    y = apply(lambda tile: tile * weight, x)
    (x, weight)[modified].detach().zero_()
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        y.sum().backward()
