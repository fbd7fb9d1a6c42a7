"""Gradients wherever torch can take them, and the order of exchanges in backward."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.autograd import forward_ad
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.engine import order
from collectives.errors import (
    ArgumentError,
    DeadExchange,
    ExchangeError,
    ExchangeMismatch,
)
from collectives.testing import Simulation, simulate

SIZES = (1, 2, 3, 5)
Program = Callable[[Exchange], None]


def leaf(exchange: Exchange) -> Tensor:
    return torch.tensor([1.0 + exchange.rank, 2.0], dtype=torch.float64, requires_grad=True)


def check(adapter: Adapter, program: Program) -> None:
    exchange = Exchange(Ring, adapter)
    program(exchange)
    exchange.mark_step()
    exchange.shift(torch.ones(1))  # all ranks are in the same exchange


def close(found: object, expected: object) -> None:
    torch.testing.assert_close(found, expected, rtol=1e-12, atol=1e-12)


# ---- checkpoints ---------------------------------------------------------------------------------


def block(exchange: Exchange, x: Tensor) -> Tensor:
    from_left, from_right = exchange.exchange(to_left=x.sin(), to_right=x.exp())
    return (from_left * from_right + exchange.start_shift(x).wait()).tanh()


def checkpoints_repeat_their_exchanges(exchange: Exchange) -> None:
    x = leaf(exchange)
    (expected,) = torch.autograd.grad(exchange.join(block(exchange, block(exchange, x)).sum()), x)
    for reentrant in (False, True):
        y: Any = x
        for _ in range(2):
            y = checkpoint(block, exchange, y, use_reentrant=reentrant)
        x.grad = None
        exchange.join(y.sum()).backward()
        close(x.grad, expected)


def a_skipped_checkpoint_is_computed_again(exchange: Exchange) -> None:
    """As in causal ring attention: rank 0 does not use the block, whose exchanges others need."""
    x, rank, size = leaf(exchange), exchange.rank, exchange.size
    y: Any = checkpoint(lambda x: exchange.shift(x * x) * x.detach(), x, use_reentrant=False)
    exchange.join(0 * x.sum() if rank == 0 else y.sum()).backward()
    right = (rank + 1) % size
    expected = 2 * x * torch.tensor([1.0 + right, 2.0]) * bool(right)
    close(x.grad, expected.detach())


def a_pending_may_leave_its_checkpoint(exchange: Exchange) -> None:
    x = leaf(exchange)
    pending: Any
    for _ in range(2):
        pending = checkpoint(lambda x: exchange.start_shift(x.sin()), x, use_reentrant=False)
        exchange.join(pending.wait().sum()).backward()
        exchange.mark_step()
    close(x.grad, 2 * x.cos().detach())


# ---- other ways to a gradient --------------------------------------------------------------------


def cube(exchange: Exchange, x: Tensor) -> Tensor:
    return exchange.rank * exchange.shift(x**3)


def double_backward(exchange: Exchange) -> None:
    """pytorch/pytorch#159959, deepinv/deepinv#1088: a gradient penalty."""
    x, weight = leaf(exchange), (exchange.rank + 1) % exchange.size
    first_loss = exchange.join(cube(exchange, x).sum())
    (first,) = torch.autograd.grad(first_loss, x, create_graph=True)
    (second,) = torch.autograd.grad(exchange.join(first.pow(2).sum()), x)
    close(first, 3 * weight * x**2)
    close(second, 36 * weight**2 * x.detach() ** 3)


def functional_transforms(exchange: Exchange) -> None:
    x, weight = leaf(exchange).detach(), (exchange.rank + 1) % exchange.size

    def loss(x: Tensor) -> Tensor:
        return exchange.join(cube(exchange, x).sum())  # join has nothing to do here

    expected, rows = 3 * weight * x**2, torch.stack([x, x])
    close(torch.func.grad(loss)(x), expected)
    close(torch.func.vjp(loss, x)[1](torch.ones((), dtype=x.dtype))[0], expected)
    close(torch.func.vmap(torch.func.grad(loss))(rows), torch.stack([expected, expected]))
    close(torch.func.jacrev(lambda x: cube(exchange, x))(x), expected.diag())
    close(torch.autograd.functional.jacobian(lambda x: cube(exchange, x), x), expected.diag())
    close(torch.autograd.functional.hessian(loss, x), (6 * weight * x).diag())
    with pytest.raises(ArgumentError, match=r"vectorize=True .* not supported"):
        torch.autograd.functional.jacobian(lambda x: cube(exchange, x), x, vectorize=True)


def a_tensor_may_leave_its_transform(exchange: Exchange) -> None:
    """torch leaves a wrapper without memory around it."""
    carried: list[Tensor] = []

    def loss(x: Tensor) -> Tensor:
        carried.append(x * exchange.rank)
        return x.sum()

    torch.func.grad(loss)(torch.ones(2))
    assert exchange.shift(carried[0]).tolist() == [(exchange.rank - 1) % exchange.size] * 2


def inference_mode(exchange: Exchange) -> None:
    with torch.inference_mode():
        frozen = exchange.shift([torch.ones(2)] * 2)[1]
    assert frozen.is_inference()
    weight = torch.ones(2, requires_grad=True)
    arrived = exchange.shift(frozen)
    (arrived * weight).sum().backward()  # an ordinary tensor, which can be saved
    close(weight.grad, torch.ones(2))
    with torch.no_grad():
        assert not exchange.shift(weight).requires_grad


# ---- the order in backward -----------------------------------------------------------------------


def legal_code_raises_no_alarm(exchange: Exchange) -> None:
    x, other = leaf(exchange), Exchange(Ring, exchange._adapter, name="other")
    for _ in range(2):  # gradient accumulation, everything used: join may be left out
        exchange.shift(x).sum().backward()
    exchange.mark_step()
    first = exchange.join(exchange.shift(x).sum())  # several losses, joined one by one
    second = exchange.join(exchange.shift(x, -1).sum())
    first.backward()
    exchange.mark_step()
    second.backward()
    exchange.mark_step()
    exchange.shift(x)  # a metric under grad, of which nothing runs backward
    loss = exchange.shift(x).sum()
    exchange.shift(x.detach())
    exchange.mark_step()
    loss.backward()
    exchange.mark_step()
    other.join(other.shift(exchange.shift(x)).sum()).backward()  # two Exchanges, one order
    kept = exchange.join(exchange.shift(x).sum())
    kept.backward(retain_graph=True)
    kept.backward()
    exchange.join(x.sum()).backward()  # a loss without any exchange
    close(x.grad, torch.full_like(x, 9))


def a_penalty_does_not_end_the_order(exchange: Exchange) -> None:
    """A gradient with ``create_graph``, then one more exchange: join ties both."""
    x = leaf(exchange)
    first = exchange.shift(x)
    torch.autograd.grad((first**2).sum(), x, create_graph=True)
    second = exchange.shift(3 * x, -1)
    exchange.join(
        second.sum() if exchange.rank == 0 else second.sum() + 10 * first.sum()
    ).backward()
    right = (exchange.rank + 1) % exchange.size
    close(x.grad, torch.full_like(x, 3 if right == 0 else 13))


def a_skipped_exchange_is_named_once(exchange: Exchange) -> None:
    x = leaf(exchange)
    used = exchange.shift(x)
    exchange.shift(3 * x, -1)
    used.sum().backward()
    with pytest.raises(DeadExchange, match=r"offset=-1.*test_autograd\.py:.*join\(loss\)"):
        exchange.mark_step()


def losses_run_one_by_one_are_joined_one_by_one(exchange: Exchange) -> None:
    x = leaf(exchange)
    first, second = exchange.shift(x).sum(), exchange.shift(x * 2).sum()
    first.backward()
    with pytest.raises(ExchangeError, match=r"where you compute it.*retain_graph=True"):
        second.backward()


PROGRAMS: list[Program] = [
    checkpoints_repeat_their_exchanges,
    a_skipped_checkpoint_is_computed_again,
    a_pending_may_leave_its_checkpoint,
    double_backward,
    functional_transforms,
    a_tensor_may_leave_its_transform,
    inference_mode,
    legal_code_raises_no_alarm,
    a_penalty_does_not_end_the_order,
    a_skipped_exchange_is_named_once,
    losses_run_one_by_one_are_joined_one_by_one,
]


@pytest.mark.parametrize("tags", [True, False], ids=["tags", "order"])
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.__name__)
def test_autograd(program: Program, size: int, tags: bool) -> None:
    Simulation(size, seed=size, tags=tags).run(check, program)


@pytest.mark.ranks(1, 2, 3, timeout=90)
def test_autograd_on_real_ranks() -> None:
    for program in PROGRAMS:
        check(RawDDPAdapter(), program)


@pytest.mark.parametrize("size", [2, 3])
def test_a_rank_that_forgets_join_is_told_so(size: int) -> None:
    def program(adapter: Adapter) -> str:
        exchange = Exchange(Ring, adapter)
        x = leaf(exchange)
        first, second = exchange.shift(x), exchange.shift(3 * x, -1)
        with pytest.raises(ExchangeMismatch) as caught:
            (first if exchange.rank == 0 else first + second).sum().backward()
        return str(caught.value)

    culprit, *others = simulate(size, program)
    assert "This rank never ran the backward of exchange #2 shift(offset=-1" in culprit
    assert not any("This rank never ran" in text for text in others)


def test_metrics_under_grad_without_an_end_are_warned_of_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(order, "_LONG_CHAIN", 10)
    exchange = Exchange(Ring, RawDDPAdapter())
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(20):
            exchange.shift(torch.ones(1, requires_grad=True))
    assert len(caught) == 1
    assert "test_autograd.py:" in str(caught[0].message)
    assert "torch.no_grad()" in str(caught[0].message)


# ---- what torch has once a process: real ranks only ----------------------------------------------


@pytest.mark.ranks(1, 2, 3)
def test_forward_mode_sends_the_tangents_along() -> None:
    exchange = Exchange(lambda size: Ring(size, periodic=False), RawDDPAdapter())
    x = leaf(exchange).detach()
    tangent = 5 * x
    with torch.no_grad():
        expected = exchange.exchange(to_left=tangent, to_right=2 * tangent)
    moved = torch.func.jvp(lambda x: exchange.shift(x, fill=9), (x,), (2 * tangent,))[1]
    close(moved, expected.from_left)
    with forward_ad.dual_level():
        dual = forward_ad.make_dual(x, tangent)
        sides = exchange.exchange(to_left=(dual, torch.arange(3)), to_right=2 * dual)
        started = exchange.start_exchange(to_left=dual, to_right=2 * dual).wait()
        for left, right in ((sides.from_left, sides.from_right[0]), started):
            close(forward_ad.unpack_dual(left).tangent, expected.from_left)
            close(forward_ad.unpack_dual(right).tangent, expected.from_right)


@pytest.mark.ranks(1, 2)
def test_autocast_and_anomaly_mode_change_nothing() -> None:
    exchange, layer = Exchange(Ring, RawDDPAdapter()), torch.nn.Linear(2, 2)
    with torch.autocast("cpu", torch.bfloat16):
        arrived = exchange.shift(layer(torch.ones(1, 2)))
    assert arrived.dtype == torch.bfloat16
    with torch.autograd.set_detect_anomaly(True):
        exchange.join(arrived.float().sum()).backward()
    assert layer.weight.grad is not None
    assert layer.weight.grad.eq(1).all()


# ---- torch.compile: what ends a graph (test_laws.py: what stands in one) -------------------------


@pytest.mark.filterwarnings("ignore::UserWarning")  # Dynamo looks at .grad of what is no leaf
@pytest.mark.ranks(1, 2, timeout=120)
def test_what_cannot_stand_in_a_graph_ends_it() -> None:
    exchange, out = Exchange(Ring, RawDDPAdapter()), torch.empty(2, dtype=torch.float64)

    def loss(x: Tensor) -> Tensor:
        pending = exchange.start_shift(x * 2)
        asked = exchange.shift(x.sin(), shapes="discover")
        given = exchange.shift(x.cos(), out=out)
        return exchange.join((pending.wait() * (x + 1) + asked * given).sum())

    x = leaf(exchange)
    expected = torch.autograd.grad(loss(x), x)[0], out.clone()
    out.zero_()
    (found,) = torch.autograd.grad(torch.compile(loss, backend="eager")(x), x)
    close((found, out), expected)


def test_a_graph_fills_with_what_eager_mode_does() -> None:
    exchange, x = Exchange(partial(Ring, periodic=False), RawDDPAdapter()), torch.ones(2)
    for fill in (1, float("inf"), float("nan")):
        shift = torch.compile(lambda x, f=fill: exchange.shift(x, fill=f), backend="eager")
        torch.testing.assert_close(shift(x), torch.full((2,), float(fill)), equal_nan=True)


@pytest.mark.parametrize("wrong", [{"timeout": 0}, {"fill": 300}])
def test_wrong_options_are_refused_in_a_graph_too(wrong: dict[str, Any]) -> None:
    exchange, x = Exchange(Ring, RawDDPAdapter()), torch.ones(2, dtype=torch.uint8)
    with pytest.raises(ArgumentError, match=next(iter(wrong))):
        torch.compile(lambda x: exchange.shift(x, **wrong), backend="eager", fullgraph=True)(x)
