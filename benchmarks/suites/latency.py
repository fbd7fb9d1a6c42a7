"""Counts the network delays that each operation incurs, compared with ``torch.distributed``.

The ranks run on emulated nodes, which require root. They all start each call at the same instant on
an idle network. Each cell is the slowest rank's time in the best round, divided by the one-way
delay.
"""

from __future__ import annotations

import json
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.nn import ring_attention
from tests.support.hosts import Cluster, missing_requirement

from ..baselines.messages import all_gather, post, wait_for
from ..harness import NotMeasuredError, equalize_conditions, format_table

HOSTS = 4
DELAY = 0.025  # One-way delay, in seconds.
ROUNDS = 6
COMPUTE = 6 * DELAY  # We sleep this long to simulate compute, then subtract it from the result.
BURST = 10
CLOCK_TAG = 1  # Keeps the start-time messages from matching receives that were posted in advance.
SIZES = {"4 B": 1, "64 KiB": 1 << 14, "1 MiB": 1 << 18, "4 MiB": 1 << 20}
# These settings keep TCP window growth from adding round trips to the count.
TCP_SETTINGS = (
    "net.ipv4.tcp_slow_start_after_idle=0",
    "net.ipv4.tcp_congestion_control=reno",
    "net.ipv4.tcp_wmem=4096 67108864 67108864",
    "net.ipv4.tcp_rmem=4096 67108864 67108864",
)


class Row(NamedTuple):
    """An operation, its plain PyTorch equivalent, and how many seconds each spends computing."""

    name: str
    ours: Callable[[], object]
    plain: Callable[[], object]
    compute: float = 0.0


class Plain:
    """Hand-written operations that can post their receives ahead of time."""

    def __init__(self) -> None:
        self._used: list[dict[int, Tensor]] = []
        self._posted: deque[tuple[dict[int, Tensor], list[dist.Work]]] = deque()

    def post_receives_again(self) -> None:
        """Post all of the last operation's receives again, ready for the next time it runs."""
        for receives in self._used:
            self._posted.append((receives, post(receives=receives.items())))
        self._used.clear()

    def start(self, by_offset: Mapping[int, Tensor]) -> Callable[[], list[Tensor]]:
        """Shift each tensor by its offset, and return a function that waits for the results."""
        rank = dist.get_rank()
        if self._posted:
            receives, works = self._posted.popleft()
        else:
            receives = {(rank - n) % HOSTS: x.new_empty(x.shape) for n, x in by_offset.items()}
            works = post(receives=receives.items())
            self._used.append(receives)
        sends = {(rank + n) % HOSTS: x.contiguous() for n, x in by_offset.items()}
        works += post(sends=sends.items())

        def wait() -> list[Tensor]:
            wait_for(works)
            return [x.detach() for x in receives.values()]

        return wait

    def exchange(self, x: Tensor) -> list[Tensor]:
        """Send ``x`` to both neighbors."""
        return self.start({1: x, -1: x})()

    def all_reduce(self, x: Tensor) -> Tensor:
        """Send ``x`` to all ranks and sum locally, which takes fewer hops than dist.all_reduce."""
        wait = self.start(dict.fromkeys(range(1, HOSTS), x))
        return sum(wait(), start=x)


class HandWritten(torch.autograd.Function):
    """The differentiable exchange that open_clip and others write by hand."""

    @staticmethod
    def forward(ctx: Any, plain: Plain, x: Tensor) -> tuple[Tensor, ...]:
        """Exchange with both neighbors."""
        ctx.plain = plain
        return tuple(plain.exchange(x))

    @staticmethod
    def backward(ctx: Any, from_left: Tensor, from_right: Tensor) -> tuple[None, Tensor]:
        """Send the gradients back to the ranks that the tensors came from."""
        first, second = ctx.plain.start({1: from_right, -1: from_left})()
        return None, first + second


def backward_through(function: Callable[[Tensor], Any], x: Tensor) -> None:
    """Run the forward and backward passes of a function that returns two tensors."""
    from_left, from_right = function(x)
    (from_left + from_right).sum().backward()


def repeat(function: Callable[[], object]) -> None:
    """Call a function several times in a row."""
    for _ in range(BURST):
        function()


def overlap(start: Callable[[], Callable[[], object]]) -> None:
    """Start an exchange, simulate some computation, then wait for the exchange."""
    wait = start()
    time.sleep(COMPUTE)
    _ = wait()


def attend(x: Tensor, exchange: Exchange, shapes: Any) -> None:
    """Run ring attention's forward and backward passes."""
    output = ring_attention(x, x, x, exchange, shapes=shapes, method="ring")
    torch.autograd.backward(output.sum())


def attention_messages(plain: Plain, block: Tensor) -> None:
    """Send the messages of a hand-written ring attention, forward and backward, without compute."""
    for _ in range(HOSTS - 1):
        plain.start({1: block})()
    for hop in range(HOSTS):
        waits = [plain.start({1: block})]  # The gradients.
        if hop < HOSTS - 1:
            waits.append(plain.start({1: block}))  # The next block.
        for wait in waits:
            wait()


def list_rows(exchange: Exchange, plain: Plain) -> Iterator[Row]:
    """Yield the rows of the table."""

    def both_ways(x: Tensor) -> object:
        return exchange.exchange(to_left=x, to_right=x)

    for size, length in SIZES.items():
        x = torch.ones(length)
        yield Row(f"`exchange`, {size}", partial(both_ways, x), partial(plain.exchange, x))
    small = torch.ones(1)
    yield Row(
        f"{BURST} exchanges in a row, 4 B",
        partial(repeat, partial(both_ways, small)),
        partial(repeat, partial(plain.exchange, small)),
    )
    for size in ("4 B", "1 MiB"):
        x = torch.ones(SIZES[size])
        leaf = torch.ones(SIZES[size], requires_grad=True)
        yield Row(
            f"`exchange` and its backward, {size}",
            partial(backward_through, both_ways, leaf),
            partial(backward_through, partial(HandWritten.apply, plain), leaf),
        )
        yield Row(
            f"`all_reduce`, {size}",
            partial(exchange.all_reduce, x),
            partial(plain.all_reduce, x),
        )
        yield Row(
            f"`shift(async_op=True)`, beyond the computation, {size}",
            partial(overlap, partial(async_shift, exchange, x)),
            partial(overlap, partial(plain.start, {1: x})),
            COMPUTE,
        )
    query = torch.randn(64, 2, 8, 64, requires_grad=True)
    block = torch.stack([query, query]).detach()
    for shapes in ("discover", "same"):
        yield Row(
            f'`ring_attention(shapes="{shapes}")` and its backward, blocks of 512 KiB',
            partial(attend, query, exchange, shapes),
            partial(attention_messages, plain, block),
        )


def async_shift(exchange: Exchange, x: Tensor) -> Callable[[], object]:
    """Start a shift, and return a function that waits for it."""
    return exchange.shift(x, async_op=True).wait


def measure(function: Callable[[], object]) -> float:
    """Call a function on all ranks at the same instant, and return this rank's elapsed time."""
    now = torch.tensor([time.monotonic()], dtype=torch.float64)  # The emulated nodes share a clock.
    # The gather finishes at most two delays after the last rank joins it.
    start = all_gather(now, tag=CLOCK_TAG).max().item() + 4 * DELAY
    time.sleep(max(0.0, start - time.monotonic()))
    _ = function()
    return time.monotonic() - start


def measure_round(row: Row, plain: Plain) -> list[float]:
    """Return this rank's time for each column, in seconds."""
    seconds = [measure(row.ours), measure(row.plain)]
    plain.post_receives_again()
    return [*seconds, measure(row.plain)]


def program() -> None:
    """Measure all rows. Rank 0 writes them to a file."""
    os.nice(-5)  # Time spent waiting for a CPU core would be counted as network delay.
    equalize_conditions()
    plain = Plain()
    table = []
    with RawDDPAdapter(device="cpu") as adapter:
        exchange = Exchange(Ring, adapter)
        for row in list_rows(exchange, plain):
            times = torch.tensor([measure_round(row, plain) for _ in range(ROUNDS)])
            dist.all_reduce(times, dist.ReduceOp.MAX)
            delays = (times.amin(0) - row.compute) / DELAY
            table.append([row.name, *(f"{count:.1f}" for count in delays)])
        if exchange.rank == 0:
            Path("table.json").write_text(json.dumps(table), encoding="utf-8")


def report() -> str:
    """Run the ranks on four emulated nodes and return the table."""
    if reason := missing_requirement():
        raise NotMeasuredError(reason)
    with Cluster(HOSTS, delay_ms=1000 * DELAY) as cluster:
        for host in range(HOSTS):
            cluster.run(host, "sysctl", *TCP_SETTINGS)
        cluster.ranks(program).check(timeout=1200)
        table = json.loads((cluster.directory / "table.json").read_text(encoding="utf-8"))
    return format_table(["One-way delays", "ours", "plain torch", "receives in advance"], table)
