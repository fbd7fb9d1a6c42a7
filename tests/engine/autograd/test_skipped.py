"""Tests for the error about an exchange that ``torch.autograd.grad`` skips at both ends."""

from __future__ import annotations

import copy
import pickle
import weakref
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, functional
from collectives.errors import ExchangeError
from collectives.testing import simulate

sizes = pytest.mark.parametrize("size", [1, 2, 3])
modes = pytest.mark.parametrize("is_async", [False, True])


def energy(exchange: Exchange, x: Tensor, is_async: bool, detach: bool = False) -> Tensor:
    """Rank 0 sends without using what it receives, and the other ranks do the opposite."""
    sent = 3 * x if exchange.rank == 0 else torch.zeros(1)
    if detach:
        sent = sent.detach()
    received = exchange.shift(sent, async_op=True).wait() if is_async else exchange.shift(sent)
    return (x * x if exchange.rank == 0 else x * received).sum()


def input_gradient(adapter: Adapter, size: int, how: str, is_async: bool) -> float:
    exchange = Exchange(Ring(size, periodic=False), adapter)
    x = torch.tensor([1.0 + exchange.rank], requires_grad=True)
    for _ in range(2):
        x.grad = None
        if how == "checkpoint":
            loss = checkpoint(energy, exchange, x, is_async, use_reentrant=False)
        else:
            loss = energy(exchange, x, is_async, detach=how == "detach")
        if how in ("grad", "detach"):
            (x.grad,) = torch.autograd.grad(loss, x)
        elif how == "inputs":
            torch.autograd.backward(loss, inputs=[x])
        elif how == "backward":
            exchange.join(loss).backward()
        else:
            (x.grad,) = exchange.grad(loss, x)
    assert x.grad is not None
    return x.grad.item()


@sizes
@modes
@pytest.mark.parametrize("how", ["grad", "inputs"])
def test_skipped_exchange_raises(size: int, is_async: bool, how: str) -> None:
    if size == 1:
        assert simulate(size, input_gradient, size, how, is_async) == [2]
        return
    message = rf"skipped .*shift.*test_skipped.py.*rank 0 of {size}.*with exchange.grad"
    with pytest.raises(ExchangeError, match=message):
        simulate(size, input_gradient, size, how, is_async)


def stage_loss(api: Any, rank: int, weight: Tensor) -> tuple[Tensor, Tensor]:
    """Return a pipeline stage's loss and activation. The first stage has an auxiliary loss."""
    if rank == 0:
        hidden = 3 * weight
        _ = api.permute(hidden, [(0, 1)])
        return weight.square().sum(), hidden
    hidden = api.permute(torch.zeros(1), [(0, 1)])
    return (weight * hidden).sum(), weight


@pytest.mark.parametrize("how", ["parameters", "inputs=", "activation", "functional", "torch.func"])
def test_first_stage_raises(how: str) -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        weight = nn.Parameter(torch.tensor([2.0]))
        for _ in range(10):  # The check doesn't stop after the first steps.
            ring.join(stage_loss(ring, ring.rank, weight)[0]).backward()
        if how == "torch.func":
            torch.func.grad(lambda w: stage_loss(ring, ring.rank, w)[0])(weight.detach())
            return
        loss, hidden = stage_loss(functional if how == "functional" else ring, ring.rank, weight)
        if how == "inputs=":
            loss.backward(inputs=[weight])
        elif how == "activation":
            torch.autograd.grad(loss + hidden.sum(), hidden)
        else:
            torch.autograd.grad(loss, weight)

    with pytest.raises(ExchangeError, match=r"skipped .*permute.*rank 0 of 2.*exchange.grad"):
        simulate(2, program)


def test_exchange_grad_gives_the_first_stage_both_contributions() -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        weight = nn.Parameter(torch.tensor([2.0]))
        return ring.grad(stage_loss(ring, ring.rank, weight)[0], weight)

    assert simulate(2, program) == [(2 * 2 + 3 * 2,), (6,)]


@sizes
@modes
@pytest.mark.parametrize("how", ["exchange.grad", "backward", "checkpoint", "detach"])
def test_fixes_do_not_raise(size: int, is_async: bool, how: str) -> None:
    expected = 2 if size == 1 or how == "detach" else 8
    assert simulate(size, input_gradient, size, how, is_async)[0] == expected


@pytest.mark.parametrize("periodic", [False, True])
def test_local_gradient_before_the_exchange_does_not_raise(periodic: bool) -> None:
    def program(adapter: Adapter) -> float:
        exchange = Exchange(Ring(2, periodic=periodic), adapter)
        x = torch.tensor(1.0 + exchange.rank, requires_grad=True)
        u = x * x
        (local,) = torch.autograd.grad(u, x, create_graph=True)
        exchange.join(local + exchange.shift(u)).backward()
        assert x.grad is not None
        return x.grad.item()

    assert simulate(2, program) == [4, 6 if periodic else 2]


@sizes
@modes
def test_local_gradient_after_a_shift_on_a_closed_ring_does_not_raise(
    size: int, is_async: bool
) -> None:
    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Ring, adapter)
        x = torch.tensor(1.0 + exchange.rank, requires_grad=True)
        u = x * x
        left = exchange.shift(u, async_op=True).wait() if is_async else exchange.shift(u)
        (du_dx,) = torch.autograd.grad(u, x, create_graph=True)
        exchange.join(du_dx * left).backward()
        return x.grad

    x = torch.arange(1.0, size + 1, requires_grad=True)
    (expected,) = torch.autograd.grad((2 * x * (x * x).roll(1)).sum(), x)
    assert simulate(size, program) == list(expected)


def test_root_of_a_broadcast_raises_however_deep_its_input_lies() -> None:
    def program(adapter: Adapter) -> None:
        y = x = torch.ones(1, requires_grad=True)
        for _ in range(6000):
            y = -y
        exchange = Exchange(Ring, adapter)
        _ = exchange.broadcast(y, 1)
        torch.autograd.grad(x.sum(), x)

    with pytest.raises(ExchangeError, match=r"skipped .*broadcast.*rank 1 of 2"):
        simulate(2, program)


def test_process_without_a_group_does_not_raise() -> None:
    assert input_gradient(RawDDPAdapter(alone=True), 1, "grad", is_async=False) == 2


@sizes
@modes
def test_complete_gradients_do_not_raise(size: int, is_async: bool) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        x, other = torch.ones(2, requires_grad=True), torch.ones(2, requires_grad=True)

        def loss(x: Tensor) -> Tensor:
            y = exchange.shift(x, async_op=True).wait() if is_async else exchange.shift(x)
            return (x * y).sum()

        # The exchange runs, and a later one follows it only on the token chain.
        first, second = loss(x), exchange.shift(loss(other)).sum()
        (gradient,) = torch.autograd.grad(first, x, create_graph=True)
        exchange.join(second + gradient.square().sum()).backward()

        # The input of a penalty feeds no exchange.
        first = loss(x)
        (gradient,) = torch.autograd.grad((other * x).sum(), other, create_graph=True)
        exchange.join(first + gradient.square().sum()).backward()

        # A later backward pass runs the exchange.
        first = loss(x)
        x.sum().backward()
        first = exchange.join(first)
        exchange.grad(x.sum(), x)
        first.backward()

        for use_reentrant in (False, True):
            exchange.join(loss(x) + checkpoint(loss, x, use_reentrant=use_reentrant)).backward()

    simulate(size, program)


@sizes
@pytest.mark.parametrize("runs_backward", [False, True])
def test_hooks_leave_no_trace(size: int, runs_backward: bool) -> None:
    def program(adapter: Adapter) -> list[bool]:
        exchange = Exchange(Ring(size, periodic=False), adapter)
        x: Any = torch.ones(1, requires_grad=True)
        is_watched = []
        for length in range(1, 11):
            y = exchange.shift(x.repeat(length))
            is_watched.append(bool(x._backward_hooks))
            pickle.dumps(x)
            assert not copy.deepcopy(x)._backward_hooks
            node = weakref.ref(y.grad_fn) if size > 1 else lambda: None
            y = exchange.join(y.sum())
            if runs_backward:
                y.backward()
                assert not x._backward_hooks
            del y
            assert node() is None
            assert not x._backward_hooks
        return is_watched

    sender, *receivers = simulate(size, program)
    assert sender == [size > 1] * 10
    assert not any(map(any, receivers))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_compiled_send_raises(rank: int) -> None:
    line = Exchange(Ring(2, periodic=False), RawDDPAdapter())
    weight = nn.Parameter(torch.tensor([2.0]))
    send = torch.compile(lambda x: line.shift(3 * x), backend="aot_eager")

    def compute_loss() -> Any:
        received = send(weight)
        return (weight * received).sum() if rank else weight.square().sum()

    assert line.grad(compute_loss(), weight)[0] == [10, 6][rank]
    line.mark_step()
    loss = compute_loss()
    if rank == 0:
        with pytest.raises(ExchangeError, match=r"skipped .*shift"):
            torch.autograd.grad(loss, weight)


@pytest.mark.ranks(2, timeout=60)
def test_logged_broadcast_does_not_affect_the_next_step() -> None:
    model = DistributedDataParallel(nn.Linear(1, 1, bias=False))
    with model.no_sync():
        functional.broadcast(model(torch.ones(1)).sum(), 0).item()
        assert torch.autograd.grad(model(torch.ones(1)).sum(), model.module.weight)[0] == 1


# ---- following the hint --------------------------------------------------------------------------

SAMPLES = torch.linspace(0.5, 2, 7, dtype=torch.float64)[:, None]


def scale() -> nn.Module:
    layer = nn.Linear(1, 1, bias=False, dtype=torch.float64)
    nn.init.constant_(layer.weight, 0.7)
    return layer


def loss_after_gather(ring: Exchange, y: Tensor) -> Tensor:
    """Every rank has a local term, and the root also has a term for the full batch."""
    gathered = ring.gather(y, 0)
    return y.square().sum() + (gathered.sum().sin() if ring.rank == 0 else 0)


def test_backward_with_inputs_is_told_to_join() -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        model = scale()
        loss_after_gather(ring, model(SAMPLES)).backward(inputs=[*model.parameters()])

    words = r"\. On all ranks, .* backward\(inputs=...\) with exchange.join"
    with pytest.raises(ExchangeError, match=words):
        simulate(3, program)


@pytest.mark.ranks(3, timeout=60)
def test_joined_backward_with_inputs_is_averaged_by_ddp(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    model = DistributedDataParallel(scale())
    reference = scale()
    for _ in range(2):
        loss = loss_after_gather(ring, model(SAMPLES.tensor_split(3)[rank]))
        ring.join(loss).backward(inputs=[*model.parameters()])
        y = reference(SAMPLES)
        ((y.square().sum() + y.sum().sin()) / 3).backward()
        assert_close(model.module.weight.grad, reference.weight.grad)


class Gan(nn.Module):
    """Rank 0 runs the generator, and rank 1 runs the critic on its fakes."""

    def __init__(self) -> None:
        super().__init__()
        self.generator, self.critic = scale(), scale()

    def forward(self, ring: Exchange) -> Tensor:
        fakes = self.generator(SAMPLES) if ring.rank == 0 else torch.zeros_like(SAMPLES)
        received = ring.permute(fakes, [(0, 1)])
        loss: Tensor = fakes.square() if ring.rank == 0 else self.critic(received).sin()
        return loss.sum()


def expected_generator_gradient() -> Tensor:
    gan = Gan()
    fakes = gan.generator(SAMPLES)
    loss = fakes.square().sum() + gan.critic(fakes).sin().sum()
    return torch.autograd.grad(loss, [*gan.generator.parameters()])[0]


def test_generators_loss_does_not_train_the_critic_on_the_next_rank() -> None:
    def program(adapter: Adapter, follows_hint: bool) -> Any:
        ring = Exchange(Ring, adapter)
        gan = Gan()
        (weight,) = gan.generator.parameters()
        if follows_hint:
            (weight.grad,) = ring.grad(gan(ring), [weight])
        else:
            gan(ring).backward(inputs=[weight])
        return [x.grad for x in gan.parameters()]

    with pytest.raises(ExchangeError, match=r"if a rank only receives, with exchange.grad, adding"):
        simulate(2, program, False)
    assert_close(simulate(2, program, True), [[expected_generator_gradient(), None], [None, None]])


@pytest.mark.ranks(3, timeout=60)
def test_generators_gradient_is_averaged_by_hand_under_ddp() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    gan = DistributedDataParallel(Gan())
    weight = gan.module.generator.weight
    for _ in range(2):  # DDP only reports an unfinished reduction in the next step.
        (share,) = ring.grad(gan(ring), [weight])
        weight.grad = ring.all_reduce(torch.zeros_like(weight) if share is None else share, "mean")
        assert_close(weight.grad, expected_generator_gradient() / 3)
        assert gan.module.critic.weight.grad is None


def test_library_gets_a_joined_output() -> None:
    def program(adapter: Adapter, joins: bool) -> Any:
        ring = Exchange(Ring, adapter)

        def loss(x: Tensor) -> Tensor:
            output = loss_after_gather(ring, 2 * x)
            return ring.join(output) if joins else output

        return torch.autograd.functional.jacobian(loss, SAMPLES.tensor_split(3)[ring.rank])

    with pytest.raises(ExchangeError, match="join the output you give it"):
        simulate(3, program, False)
    expected = 8 * SAMPLES + 2 * (2 * SAMPLES.sum()).cos()
    assert_close(torch.cat(simulate(3, program, True)), expected)


def test_library_differentiates_a_pipeline_if_the_placeholder_depends_on_its_input() -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)

        def loss(x: Tensor) -> Tensor:
            placeholder = torch.zeros(1) + 0 * x.sum()
            hidden = ring.permute(3 * x if ring.rank == 0 else placeholder, [(0, 1)])
            return ring.join((x * x if ring.rank == 0 else x * hidden).sum())

        return torch.autograd.functional.jacobian(loss, torch.tensor([2.0]))

    assert simulate(2, program) == [2 * 2 + 3 * 2, 6]
