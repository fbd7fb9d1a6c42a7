"""Times overlapped gloo transfers against plain PyTorch when the work per rank varies randomly."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring

from ..baselines.messages import post, wait_for
from ..harness import Times, check_agreement, run_ranks
from .exchange import BASELINE, OVER_GLOO, REPEAT, SIZES, format_results, make_group

RANKS = 4
ROUNDS = 5
SLEEPS = 12  # The number of sleeps in each run of a job.
SECONDS = 0.010
JITTER = 0.5

Work = Callable[[], None]
Wait = Callable[[], Tensor]
Start = Callable[[Tensor], Wait]
Run = Callable[[Work], Tensor]


def make_work(seed: int) -> Work:
    """Return a function that sleeps for random durations, determined by the seed and the rank."""
    generator = random.Random(seed * RANKS + dist.get_rank())
    return lambda: time.sleep(SECONDS * generator.uniform(1 - JITTER, 1 + JITTER))


def shift_by_hand(x: Tensor) -> Wait:
    """Start sending right, and return a function that waits for the left neighbor's tensor."""
    rank = dist.get_rank()
    received = torch.empty_like(x)
    works = post(sends=[((rank + 1) % RANKS, x)], receives=[((rank - 1) % RANKS, received)])

    def wait() -> Tensor:
        wait_for(works)
        return received

    return wait


class AllToAll:
    """An all-to-all that runs in the background, first for a tensor and then for its gradient."""

    def start(self, x: Tensor) -> None:
        """Start sending a chunk to each rank."""
        x = x.contiguous()
        self._received = torch.empty_like(x)
        self._work = dist.all_to_all_single(self._received, x, async_op=True)

    def wait(self) -> Tensor:
        """Return the chunks from all ranks."""
        assert self._work is not None
        self._work.wait()
        return self._received


class Depart(torch.autograd.Function):
    """Starts an all-to-all in forward, and waits for the reverse all-to-all in backward."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, transfer: AllToAll) -> Tensor:
        """Start the transfer, and return an empty tensor that links this node into the graph."""
        ctx.transfer = transfer
        transfer.start(x)
        return x.new_empty(0)

    @staticmethod
    def backward(ctx: Any, _link: Tensor) -> tuple[Tensor, None]:
        """Wait for the gradient."""
        return ctx.transfer.wait(), None


class Arrive(torch.autograd.Function):
    """Waits for an all-to-all in forward, and starts the reverse all-to-all in backward."""

    @staticmethod
    def forward(ctx: Any, _link: Tensor, transfer: AllToAll) -> Tensor:
        """Wait for the result."""
        ctx.transfer = transfer
        return transfer.wait()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        """Start sending the gradients back to the ranks that the chunks came from."""
        ctx.transfer.start(gradient)
        return gradient.new_empty(0), None


class Compute(torch.autograd.Function):
    """A layer that simulates computation in both the forward and backward passes."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, work: Work) -> Tensor:
        """Run the simulated work and halve the input."""
        ctx.work = work
        work()
        return x / 2

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        """Run the simulated work and halve the gradient."""
        ctx.work()
        return gradient / 2, None


depart: Callable[[Tensor, AllToAll], Tensor] = Depart.apply
arrive: Callable[[Tensor, AllToAll], Tensor] = Arrive.apply
compute: Callable[[Tensor, Work], Tensor] = Compute.apply


def all_to_all_by_hand(x: Tensor) -> Wait:
    """Start an all-to-all, and return a function that waits for its differentiable result."""
    transfer = AllToAll()
    return partial(arrive, depart(x, transfer), transfer)


@torch.no_grad()
def shifts(start: Start, x: Tensor, work: Work) -> Tensor:
    """Shift a tensor repeatedly, overlapping each transfer with work."""
    for _ in range(SLEEPS):
        wait = start(x)
        work()
        x = wait()
    return x


@torch.no_grad()
def rings(exchange: Exchange, x: Tensor, work: Work) -> Tensor:
    """Make several trips around the ring, working on each block, and return the last block."""
    for _ in range(SLEEPS // RANKS):
        for _, block in exchange.ring_pass(x):
            work()
            x = block
    return x


@torch.no_grad()
def rings_by_hand(x: Tensor, work: Work) -> Tensor:
    """Do the same as :func:`rings` in plain PyTorch."""
    for _ in range(SLEEPS // RANKS):
        for _ in range(RANKS - 1):
            wait = shift_by_hand(x)
            work()
            x = wait()
        work()
    return x


def layers(start: Start, join: Callable[[Tensor], Tensor], x: Tensor, work: Work) -> Tensor:
    """Run layers that overlap work with an all-to-all, then backpropagate to the input."""
    x = leaf = x.detach().requires_grad_()
    for _ in range(SLEEPS // 2):
        wait = start(x)
        x = compute(x, work) + wait()
    torch.autograd.backward(join(x.square().sum()))
    assert leaf.grad is not None
    return leaf.grad


def race(title: str, baseline: Run, ours: Run) -> Times:
    """Check that both implementations agree, then time them on the slowest rank.

    Within a round, every implementation gets the same sleep durations.
    """
    check_agreement(title, ours(make_work(ROUNDS)), baseline(make_work(ROUNDS)))
    runs = [(BASELINE, baseline), (REPEAT, baseline), (OVER_GLOO, ours)]
    times: Times = {name: [] for name, _ in runs}
    for seed in range(ROUNDS):
        for name, run in runs:
            work = make_work(seed)
            dist.barrier()
            start = time.perf_counter()
            run(work)
            seconds = torch.tensor(time.perf_counter() - start)
            dist.all_reduce(seconds, dist.ReduceOp.MAX)
            times[name].append(seconds.item())
        runs.append(runs.pop(0))
    return times


def measure_jobs() -> dict[str, Times]:
    """Time all jobs on this rank."""
    exchange = Exchange(Ring, RawDDPAdapter(make_group(OVER_GLOO)))

    def shift(x: Tensor) -> Wait:
        return exchange.shift(x, async_op=True).wait

    def all_to_all(x: Tensor) -> Wait:
        return exchange.all_to_all(x, shapes="same", async_op=True).wait

    jobs: dict[str, tuple[Run, Run]] = {}
    for size in ("64 KiB", "1 MiB"):
        x = torch.rand(SIZES[size] // torch.float32.itemsize) + exchange.rank
        jobs[f"`shift`, {size}"] = partial(shifts, shift_by_hand, x), partial(shifts, shift, x)
        jobs[f"`ring_pass`, {size}"] = partial(rings_by_hand, x), partial(rings, exchange, x)
        jobs[f"`all_to_all` and its backward, {size}"] = (
            partial(layers, all_to_all_by_hand, lambda loss: loss, x),
            partial(layers, all_to_all, exchange.join, x),
        )
    return {title: race(title, *runs) for title, runs in jobs.items()}


def report() -> str:
    """Run the jobs and return a description and the results table."""
    table = format_results(run_ranks(RANKS, measure_jobs)[0])
    return (
        f"To simulate uneven work, each of the {RANKS} ranks sleeps {SLEEPS} times for"
        f" {1000 * SECONDS:g} ms (±{JITTER:.0%}) while its transfers run in the background. Every"
        " column uses the same random seeds. The baseline either posts its messages directly on"
        " gloo, starting with the receive, or calls `all_to_all_single(async_op=True)`. It overlaps"
        " transfers with work in both the forward and backward passes. We call our `all_to_all`"
        f' with `shapes="same"`.\n\n{table}'
    )
