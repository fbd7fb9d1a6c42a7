"""Counts the exchanges of a job as it grows in ticks, in calls of ``grad`` and in steps."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, functional
from collectives._group_exchanges import find_exchange
from collectives.testing import simulate
from tests.support import accelerator

Move = Callable[[Tensor], Tensor]
Job = Callable[[Tensor, Move, Any, int], Tensor]


def energy(x: Tensor, move: Move) -> Tensor:
    return (x * move(x)).sin().sum()


def ticks(w: Tensor, move: Move, _grad: Any, count: int) -> Tensor:
    x = w
    for _ in range(count):
        x = (w * move(x) + x).tanh()
    return x.sum()


def forces_of_samples(w: Tensor, move: Move, grad: Any, count: int) -> Tensor:
    samples = [w + index for index in range(count)]
    forces = [grad(energy(x, move), x, create_graph=True)[0] for x in samples]
    return torch.stack(forces).square().sum()


def rollout(w: Tensor, move: Move, grad: Any, count: int) -> Tensor:
    x = w * 1
    for _ in range(count):
        x = x - 0.1 * grad(energy(x, move), x, create_graph=True)[0]
    return x.square().sum()


def count_exchanges(
    adapter: Adapter, job: Job, way: str, operation: str, count: int, verify: bool = True
) -> int:
    """Run three exact steps, and return the number of exchanges that each step makes."""
    ring = Exchange(Ring(3, periodic=operation != "open shift"), adapter, verify=verify)
    references: dict[str, Move] = {
        "shift": lambda x: x.roll(1),
        "open shift": lambda x: torch.cat([0 * x[:1], x[:-1]]),
        "all_reduce": torch.sum,
    }
    whole = torch.linspace(0.1, 0.5, 3, dtype=torch.float64).requires_grad_()
    job(whole, references[operation], torch.autograd.grad, count).backward()
    assert whole.grad is not None

    move = getattr(functional if way == "functional" else ring, operation.removeprefix("open "))
    grad = torch.autograd.grad if way == "torch.autograd.grad" else ring.grad
    counts = set()
    for _ in range(3):
        w = whole[ring.rank].detach().to(ring.device).requires_grad_()
        stats = (find_exchange(None, w) if way == "functional" else ring).stats
        before = stats()["exchanges"]
        ring.join(job(w, move, grad, count)).backward()
        counts.add(stats()["exchanges"] - before)
        torch.testing.assert_close(w.grad, whole.grad[ring.rank], check_device=False)
    (per_step,) = counts
    return int(per_step)


def on_simulator(job: Job, way: str, operation: str, count: int) -> int:
    return max(simulate(3, count_exchanges, job, way, operation, count))


on_each_operation = pytest.mark.parametrize("operation", ["shift", "open shift", "all_reduce"])


@on_each_operation
def test_each_tick_takes_one_exchange_in_each_pass(operation: str) -> None:
    assert [on_simulator(ticks, "exchange.grad", operation, n) for n in (1, 20)] == [2, 40]


@on_each_operation
@pytest.mark.parametrize("job", [forces_of_samples, rollout])
def test_torch_autograd_grad_is_linear(job: Job, operation: str) -> None:
    assert [on_simulator(job, "torch.autograd.grad", operation, n) for n in (1, 10)] == [4, 40]


def test_exchange_grad_of_functional_calls_visits_only_what_the_output_uses() -> None:
    assert on_simulator(forces_of_samples, "functional", "shift", 10) == 40
    assert on_simulator(rollout, "functional", "shift", 4) == 4 * (4 + 3)


@pytest.mark.sample(1)
@on_each_operation
def test_exchange_grad_is_quadratic_in_the_samples(operation: str) -> None:
    count = partial(on_simulator, forces_of_samples, "exchange.grad", operation)
    assert [count(n) for n in (1, 2, 10)] == [n * (n + 3) for n in (1, 2, 10)]


@pytest.mark.slow
def test_exchange_grad_is_cubic_in_a_rollout() -> None:
    count = partial(on_simulator, rollout, "exchange.grad", "shift")
    assert [count(n) for n in (1, 3, 10)] == [n * (n * n + 3 * n + 8) // 3 for n in (1, 3, 10)]


@pytest.mark.slow
@accelerator.ranks(3)
def test_without_envelopes_only_torch_autograd_grad_is_cheap() -> None:
    count = partial(count_exchanges, RawDDPAdapter(), forces_of_samples, verify=False)
    assert count("exchange.grad", "shift", 5) == 2**7 - 4
    assert count("torch.autograd.grad", "shift", 5) == 20


@pytest.mark.slow
@accelerator.ranks(3)
def test_exchange_grad_is_quadratic_on_the_accelerator() -> None:
    for operation in ("shift", "all_reduce"):
        arguments = (forces_of_samples, "exchange.grad", operation, 10)
        assert count_exchanges(RawDDPAdapter(), *arguments) == 130
