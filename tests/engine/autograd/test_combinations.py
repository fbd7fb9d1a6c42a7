"""Regression tests for bugs that only appeared when two features were combined."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, functional
from collectives.errors import ExchangeMismatch
from collectives.testing import simulate
from tests.support import accelerator

Function = Callable[[Tensor], Tensor]

# ---- higher derivatives of functional calls in which the ranks have different roles --------------

# Each call, and the same function of a vector with one element for each of three ranks.
ONE_WAY: dict[str, tuple[Function, Function]] = {
    "open shift": (
        partial(functional.shift, periodic=False),
        lambda x: torch.cat([0 * x[:1], x[:-1]]),
    ),
    "gather": (
        lambda x: functional.gather(x, 1).sum(),
        lambda x: x.sum() * torch.tensor([0, 1, 0]),
    ),
    "broadcast": (lambda x: functional.broadcast(x, 1, shapes="same"), lambda x: x[1].expand(3)),
    "discovering broadcast": (lambda x: functional.broadcast(x, 1), lambda x: x[1].expand(3)),
}


def derivative(x: Tensor, move: Function, total: Function, order: int) -> Tensor:
    y = total(move(total(x.sin()) * x).sin())
    for _ in range(order):
        (y,) = torch.autograd.grad((y / 4).sin().sum(), x, create_graph=True)
    return y


def check_derivative(adapter: Adapter, name: str, order: int) -> None:
    context = adapter.context()
    call, reference = ONE_WAY[name]
    whole = torch.tensor([0.1, 0.3, 0.4], dtype=torch.float64, requires_grad=True)
    expected = derivative(whole, reference, lambda x: x.sum().expand(3), order)[context.rank]
    x = whole[context.rank].detach().to(context.device).requires_grad_()
    found = derivative(x, call, functional.all_reduce, order)
    torch.testing.assert_close(found.cpu(), expected, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("order", [2, 4])
@pytest.mark.parametrize("name", ONE_WAY)
def test_higher_derivatives_of_a_one_way_call_between_two_sums(name: str, order: int) -> None:
    simulate(3, check_derivative, name, order)


@pytest.mark.slow
@accelerator.ranks(3)
def test_higher_derivatives_on_the_accelerator() -> None:
    for name in ONE_WAY:
        check_derivative(RawDDPAdapter(), name, order=2)
        with torch.autograd.set_multithreading_enabled(False):
            check_derivative(RawDDPAdapter(), name, order=4)


@pytest.mark.parametrize("requires_grad", [False, True])
def test_gathering_an_empty_vector_gives_no_view(requires_grad: bool) -> None:
    def program(adapter: Adapter) -> list[float]:
        x = torch.ones(adapter.context().rank, requires_grad=requires_grad)
        return functional.all_gather(x).detach_().tolist()  # A view cannot be detached in place.

    assert simulate(2, program) == [[1], [1]]


def test_zero_gradient_of_a_placeholder_can_be_modified_in_place() -> None:
    def program(adapter: Adapter) -> list[float]:
        x = torch.ones(2 + adapter.context().rank, requires_grad=True)
        loss = functional.broadcast(x, 0).square().sum()
        return torch.autograd.grad(loss, x, create_graph=True)[0].neg_().tolist()

    assert simulate(2, program) == [[-4, -4], [0, 0, 0]]


# ---- a reentrant checkpoint on only the sender ---------------------------------------------------

SENDS: dict[str, Callable[[Exchange, Tensor], Tensor]] = {
    "permute": lambda e, x: e.permute(x, [(0, 1)]),
    "async permute": lambda e, x: e.permute(x, [(0, 1)], async_op=True).wait(),
    "broadcast": lambda e, x: e.broadcast(x, 0),
    "async all_reduce": lambda e, x: e.all_reduce(x, async_op=True).wait(),
}


def train_first_stage(adapter: Adapter, name: str, *, sends_inside: bool) -> Tensor | None:
    exchange = Exchange(Ring, adapter)
    send = partial(SENDS[name], exchange)
    x = torch.tensor(3.0, device=exchange.device, requires_grad=exchange.rank == 0)
    if exchange.rank > 0:
        y = send(x)
    elif sends_inside:
        y = checkpoint(lambda x: send(x.square()), x, use_reentrant=True)
    else:
        y = send(checkpoint(torch.square, x, use_reentrant=True))
    zero = x.new_zeros((), requires_grad=True)
    exchange.join(zero + y if exchange.rank == 1 else zero).backward()
    return x.grad


def check_reentrant_sender(adapter: Adapter, name: str) -> None:
    gradient = train_first_stage(adapter, name, sends_inside=False)
    assert gradient == (6 if adapter.context().rank == 0 else None)
    with pytest.raises(ExchangeMismatch, match=r"(rank 0|one rank) is in a reentrant checkpoint"):
        train_first_stage(adapter, name, sends_inside=True)


@pytest.mark.sample("ranks=2-permute", "ranks=2-async all_reduce")
@pytest.mark.parametrize("name", SENDS)
@pytest.mark.ranks(2)
def test_sender_in_a_reentrant_checkpoint_raises_on_both_ranks(name: str) -> None:
    check_reentrant_sender(RawDDPAdapter(), name)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["broadcast", "async all_reduce"])
@accelerator.ranks(2, 5)
def test_sender_in_a_reentrant_checkpoint_raises_in_a_native_collective(name: str) -> None:
    check_reentrant_sender(RawDDPAdapter(), name)


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
def test_reentrant_checkpoint_may_send_what_has_no_gradient(dtype: torch.dtype) -> None:
    """Integers have no gradient, and neither has what a rank receives under ``no_grad``."""

    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Ring, adapter)
        x = torch.tensor(3.0 + exchange.rank, requires_grad=True)
        if exchange.rank == 0:
            return checkpoint(lambda x: exchange.shift(x.to(dtype)), x, use_reentrant=True)
        with torch.set_grad_enabled(not dtype.is_floating_point):
            return exchange.shift(x.to(dtype))

    assert simulate(2, program) == [4, 3]


def test_function_that_receives_its_own_gradient_is_no_checkpoint() -> None:
    class Send(torch.autograd.Function):
        @staticmethod
        def forward(ctx: Any, x: Tensor, permute: Any) -> Any:
            ctx.permute = permute
            return permute(x, [(0, 1)])

        @staticmethod
        def backward(ctx: Any, gradient: Tensor) -> Any:
            return ctx.permute(gradient, [(1, 0)]), None

    def program(adapter: Adapter) -> Tensor | None:
        exchange = Exchange(Ring, adapter)
        x = torch.tensor(3.0, requires_grad=exchange.rank == 0)
        if exchange.rank == 0:
            Send.apply(x, exchange.permute).backward()  # type: ignore[no-untyped-call]
        else:
            exchange.permute(2 * exchange.permute(x, [(0, 1)]), [(1, 0)])
        return x.grad

    assert simulate(2, program) == [6, None]


# ---- results that only some ranks use ------------------------------------------------------------


def test_exchange_without_gradients_in_a_joined_first_pass_has_some_in_the_second() -> None:
    def program(adapter: Adapter) -> Tensor | None:
        exchange = Exchange(Ring, adapter)
        x = torch.tensor(1.0, requires_grad=True)
        y = exchange.shift(x)
        (slope,) = exchange.grad(exchange.join(x.square()), x, create_graph=True)
        assert slope is not None
        exchange.join(slope + y if exchange.rank == 0 else slope).backward()
        return x.grad

    assert simulate(2, program) == [2, 3]


def test_sending_the_loss_of_the_previous_step_causes_no_warning() -> None:
    def program(adapter: Adapter) -> Tensor | None:
        exchange = Exchange(Ring, adapter)
        x = torch.tensor(3.0, requires_grad=True)
        loss = x.square()
        loss.backward()
        exchange.gather(loss, 0)
        return exchange.grad(x.square(), x)[0]

    assert simulate(2, program) == [6, 6]


def test_stage_that_only_sends_allocates_no_gradient_for_its_unused_result() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        x = torch.ones(1000, requires_grad=exchange.rank == 0)
        y = exchange.permute(x, [(0, 1)])
        exchange.join(y.sum() if exchange.rank == 1 else torch.zeros(())).backward()

    with mock.patch.object(torch, "zeros", wraps=torch.zeros) as zeros:
        simulate(2, program)
    assert (1000,) not in [call.args[0] for call in zeros.call_args_list]
