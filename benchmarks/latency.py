"""Counts the network delays that each operation waits for, beside plain ``torch.distributed``.

The ranks run on test hosts, which need root. All start each call at the same instant on an idle
network. A cell is the time of the slowest rank in the best round, divided by the one-way delay.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator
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

from .harness import NotMeasuredError, format_table

HOSTS = 4
DELAY = 0.025  # One way, in seconds.
ROUNDS = 12
COMPUTE = 6 * DELAY  # Sleeping stands for computing, and is subtracted.
BURST = 10
SIZES = {"4 B": 1, "64 KiB": 1 << 14, "1 MiB": 1 << 18, "4 MiB": 1 << 20}
# These keep the growth of TCP's windows out of the count.
TCP_SETTINGS = (
    "net.ipv4.tcp_slow_start_after_idle=0",
    "net.ipv4.tcp_congestion_control=reno",
    "net.ipv4.tcp_wmem=4096 67108864 67108864",
    "net.ipv4.tcp_rmem=4096 67108864 67108864",
)


class Row(NamedTuple):
    """An operation, its counterpart in plain torch, and the seconds that both spend computing."""

    name: str
    ours: Callable[[], object]
    plain: Callable[[], object]
    compute: float = 0.0


def post(to_right: Tensor, to_left: Tensor | None = None) -> Callable[[], list[Tensor]]:
    """Post a hand-written exchange, and return a function that waits for its results."""
    rank = dist.get_rank()
    operations = []
    results = []
    for x, offset in ((to_right, 1), (to_left, -1)):
        if x is not None:
            results.append(torch.empty_like(x))
            operations.append(dist.P2POp(dist.isend, x.contiguous(), (rank + offset) % HOSTS))
            operations.append(dist.P2POp(dist.irecv, results[-1], (rank - offset) % HOSTS))
    works = dist.batch_isend_irecv(operations)

    def wait() -> list[Tensor]:
        for work in works:
            work.wait()
        return results

    return wait


def plain_exchange(x: Tensor) -> list[Tensor]:
    """Send ``x`` to both neighbors with ``batch_isend_irecv``."""
    return post(x, x)()


class HandWritten(torch.autograd.Function):
    """The differentiable exchange that open_clip and others write by hand."""

    @staticmethod
    def forward(_ctx: Any, x: Tensor) -> tuple[Tensor, ...]:
        """Exchange with both neighbors."""
        return tuple(plain_exchange(x))

    @staticmethod
    def backward(_ctx: Any, from_left: Tensor, from_right: Tensor) -> Tensor:
        """Return the gradients to their senders."""
        first, second = post(from_right, from_left)()
        return first + second


def backward_through(function: Callable[[Tensor], Any], x: Tensor) -> None:
    """Run the forward and the backward pass of a function that returns two tensors."""
    from_left, from_right = function(x)
    (from_left + from_right).sum().backward()


def repeat(function: Callable[[], object]) -> None:
    """Call a function several times in a row."""
    for _ in range(BURST):
        function()


def overlap(start: Callable[[], Callable[[], object]]) -> None:
    """Compute between the start of an exchange and its wait."""
    wait = start()
    time.sleep(COMPUTE)
    wait()


def attend(x: Tensor, exchange: Exchange, shapes: Any) -> None:
    """Run the forward and the backward pass of ring attention."""
    output = ring_attention(x, x, x, exchange, shapes=shapes)
    torch.autograd.backward(output.sum())


def attention_messages(block: Tensor) -> None:
    """Send only the messages of a hand-written ring attention, forward and backward."""
    for _ in range(HOSTS - 1):
        post(block)()
    for hop in range(HOSTS):
        waits = [post(block)]  # The gradients.
        if hop < HOSTS - 1:
            waits.append(post(block))  # The next block.
        for wait in waits:
            wait()


def list_rows(exchange: Exchange) -> Iterator[Row]:
    """Yield the rows of the table."""

    def both_ways(x: Tensor) -> object:
        return exchange.exchange(to_left=x, to_right=x)

    for size, length in SIZES.items():
        x = torch.ones(length)
        yield Row(f"`exchange`, {size}", partial(both_ways, x), partial(plain_exchange, x))
    small = torch.ones(1)
    yield Row(
        f"{BURST} exchanges in a row, 4 B",
        partial(repeat, partial(both_ways, small)),
        partial(repeat, partial(plain_exchange, small)),
    )
    for size in ("4 B", "1 MiB"):
        x = torch.ones(SIZES[size])
        leaf = torch.ones(SIZES[size], requires_grad=True)
        yield Row(
            f"`exchange` and its backward, {size}",
            partial(backward_through, both_ways, leaf),
            partial(backward_through, HandWritten.apply, leaf),
        )
        yield Row(
            f"`all_reduce`, {size}",
            partial(exchange.all_reduce, x),
            partial(dist.all_reduce, torch.zeros_like(x)),
        )
        yield Row(
            f"`shift(async_op=True)`, beyond the computation, {size}",
            partial(overlap, partial(async_shift, exchange, x)),
            partial(overlap, partial(post, x)),
            COMPUTE,
        )
    query = torch.randn(64, 2, 8, 64, requires_grad=True)
    block = torch.stack([query, query]).detach()
    for shapes in ("discover", "same"):
        yield Row(
            f'`ring_attention(shapes="{shapes}")` and its backward, blocks of 512 KiB',
            partial(attend, query, exchange, shapes),
            partial(attention_messages, block),
        )


def async_shift(exchange: Exchange, x: Tensor) -> Callable[[], object]:
    """Start a shift, and return a function that waits for it."""
    return exchange.shift(x, async_op=True).wait


def measure(function: Callable[[], object]) -> float:
    """Call a function on all ranks at the same instant, and return its seconds on this rank."""
    start = torch.tensor(time.monotonic() + 2 * HOSTS * DELAY, dtype=torch.float64)
    dist.broadcast(start, 0)  # The test hosts share one clock.
    time.sleep(max(0.0, start.item() - time.monotonic()))
    function()
    seconds = time.monotonic() - start.item()
    dist.barrier()
    return seconds


def program() -> None:
    """Measure all rows. Rank 0 writes them to a file."""
    os.nice(-5)  # Waiting for a core would count as a delay.
    table = []
    with RawDDPAdapter(device="cpu") as adapter:
        exchange = Exchange(Ring, adapter)
        for row in list_rows(exchange):
            times = torch.tensor([[measure(row.ours), measure(row.plain)] for _ in range(ROUNDS)])
            dist.all_reduce(times, dist.ReduceOp.MAX)
            ours, plain = (times.amin(0) - row.compute) / DELAY
            table.append([row.name, f"{ours:.1f}", f"{plain:.1f}"])
        if exchange.rank == 0:
            Path("table.json").write_text(json.dumps(table), encoding="utf-8")


def report() -> str:
    """Run the ranks on four test hosts and return the table."""
    if reason := missing_requirement():
        raise NotMeasuredError(reason)
    with Cluster(HOSTS, delay_ms=1000 * DELAY) as cluster:
        for host in range(HOSTS):
            cluster.run(host, "sysctl", *TCP_SETTINGS)
        cluster.ranks(program).check(timeout=1200)
        table = json.loads((cluster.directory / "table.json").read_text(encoding="utf-8"))
    return format_table(["One-way delays", "ours", "plain torch"], table)
