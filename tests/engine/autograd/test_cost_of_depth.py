"""A repeated step doesn't walk the model, and its checks still work in any later step."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, functional
from collectives.errors import ArgumentError, ExchangeError
from tests.support import python_calls

EARLIER_STEPS = 20


def log_loss(ring: Exchange, _x: Tensor, y: Tensor) -> object:
    loss = y.sum()
    logged = ring.all_reduce(loss)
    ring.join(loss).backward()
    return logged


def log_metrics(ring: Exchange, _x: Tensor, y: Tensor) -> object:
    logged = ring.all_reduce({"norm": y.square().sum().sqrt(), "mean": y.mean()})
    ring.join(ring.all_gather(y).sum()).backward()
    return logged


def grad_of_local_energy(ring: Exchange, x: Tensor, y: Tensor) -> object:
    return ring.grad((y * ring.shift(y)).sum(), x)


def grad_of_total(ring: Exchange, x: Tensor, y: Tensor) -> object:
    return ring.grad(ring.all_reduce(y.sum()) + ring.all_reduce(y.mean()), x, same_loss=True)


@pytest.mark.ranks(2, timeout=60)
@pytest.mark.parametrize("finish", [log_loss, log_metrics, grad_of_local_energy, grad_of_total])
def test_calls_do_not_grow_with_the_depth(finish: Callable[..., object]) -> None:
    ring = Exchange(Ring, RawDDPAdapter())

    def step(model: nn.Module) -> None:
        x = torch.ones(1, 2, requires_grad=True)
        finish(ring, x, model(x))

    def count_with(depth: int) -> int:
        model = nn.Sequential(*[nn.Linear(2, 2) for _ in range(depth)])
        return python_calls.count(partial(step, model))

    assert count_with(30) == count_with(3)


@pytest.mark.ranks(2, timeout=60)
def test_calls_do_not_grow_with_the_totals_that_are_kept() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    energies = []

    def step() -> None:
        x = torch.ones(2, requires_grad=True)
        energies.append(ring.all_reduce(x.square().sum()))
        assert ring.grad(energies[-1], x, same_loss=True)[0].tolist() == [2, 2]

    assert python_calls.count(step) == python_calls.count(step)


class Root(torch.autograd.Function):
    """A square root whose backward turns the zeros that autograd fills in into NaN."""

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        ctx.save_for_backward(x)
        ctx.variable = "x"  # A leaf's node has an attribute with this name.
        return x.sqrt()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        (x,) = ctx.saved_tensors
        return gradient / (2 * x.sqrt())


@pytest.mark.ranks(2, timeout=60)
def test_metric_that_is_first_logged_in_a_later_step_adds_no_gradient() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    for step in range(EARLIER_STEPS + 1):
        weight = nn.Parameter(torch.zeros(2))
        unused = nn.Parameter(torch.zeros(2))
        loss = metric = (3 * weight).sum()
        if step == EARLIER_STEPS:
            metric = loss + Root.apply(weight + unused).exp().cos().sum()
        _ = ring.all_reduce(metric)
        ring.join(loss).backward()
        assert_close(weight.grad, torch.full((2,), 3.0))
        assert unused.grad is None


@pytest.mark.ranks(2, timeout=60)
@pytest.mark.parametrize("num_checkpoints", [0, 1, 2])
def test_none_leaves_reentrant_checkpoints(rank: int, num_checkpoints: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    function = partial(ring.broadcast, src=0)
    for _ in range(num_checkpoints):
        function = partial(checkpoint, function, use_reentrant=True)
    weight = nn.Parameter(torch.tensor(1.0 - rank))
    ring.join(function(Root.apply(weight))).backward()
    assert_close(weight.grad, torch.tensor(1.0) if rank == 0 else None)


@pytest.mark.ranks(2, timeout=60)
def test_total_that_first_appears_in_a_later_step_is_ambiguous() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    x = torch.ones(2, requires_grad=True)
    for _ in range(EARLIER_STEPS):
        assert ring.grad(ring.shift(x).sum(), x)[0].tolist() == [1, 1]
    with pytest.raises(ArgumentError, match="would count 2 times"):
        ring.grad(functional.all_reduce(x).exp().cos().sum(), x)


@pytest.mark.ranks(2, timeout=60)
def test_leaf_that_first_appears_in_a_later_step_is_watched(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    model = nn.Linear(2, 2)
    x = torch.ones(2)
    for _ in range(EARLIER_STEPS):
        ring.join(ring.permute(model(x), [(0, 1)]).sum()).backward()
    _ = ring.permute(model(x.requires_grad_()), [(0, 1)])
    if rank == 0:
        with pytest.raises(ExchangeError, match=r"skipped .*permute"):
            torch.autograd.grad(x.square().sum(), x)


@pytest.mark.ranks(2, timeout=60)
def test_input_with_two_local_paths_does_not_hide_a_shared_input() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    local, shared = torch.ones(2, requires_grad=True), torch.ones(2, requires_grad=True)
    output = local.sum() + ring.reduce_scatter(local).sum()
    output = output + ring.all_reduce(shared.exp().cos().sin()).sum()
    with pytest.raises(ArgumentError, match="would count 2 times"):
        ring.grad(output, [local, shared])
