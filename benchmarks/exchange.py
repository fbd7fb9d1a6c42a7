"""Times exchanges against plain torch.distributed code, raw gloo calls and, if installed, MPI."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from matplotlib.figure import Figure
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring
from collectives.tools.bench import format_duration, race

from .harness import BLUE, ORANGE, Times, format_ratio, format_table, run_ranks, save_plot

BASELINE, REPEAT = "baseline", "baseline again (A/A)"
SAME_HOST, OVER_GLOO = "ours, same host", "ours, gloo"
RAW_GLOO, MPI = "raw gloo", "mpi4py"
SIZES = {
    "4 B": 4,
    "1 KiB": 2**10,
    "64 KiB": 2**16,
    "256 KiB": 2**18,  # Two of these no longer fit into an envelope.
    "1 MiB": 2**20,
    "8 MiB": 2**23,
    "64 MiB": 2**26,
}
STYLES = {
    BASELINE: ("#8a97a5", "s-"),
    OVER_GLOO: (ORANGE, "o-"),
    RAW_GLOO: (ORANGE, ":"),
    SAME_HOST: (BLUE, "o-"),
    MPI: ("#22384f", ":"),
}

Pair = tuple[Tensor, Tensor]


class Job(NamedTuple):
    """One row of a table: several implementations that return the same result.

    Args:
        title: The label of the row.
        baseline: The implementation in plain torch.distributed.
        ours: The implementation with an Exchange.
        others: Further implementations, by name.
    """

    title: str
    baseline: Callable[[], object]
    ours: Callable[[Exchange], object]
    others: Mapping[str, Callable[[], object]] = {}


def report() -> str:
    """Run the jobs, save the plot, and return the table."""
    results = run_two_ranks() | run_ranks(4, measure_halo)[0]
    plot(results)
    return format_results(results)


def run_two_ranks() -> dict[str, Times]:
    """Run the two-rank jobs, under mpirun if mpi4py is installed."""
    mpirun = shutil.which("mpirun", path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    if not (mpirun and find_spec("mpi4py")):
        return run_ranks(2, measure_ring)[0]
    with TemporaryDirectory() as folder:
        file = Path(folder) / "results.json"
        options = ["--allow-run-as-root", "--oversubscribe", "--bind-to", "none", "-n", "2"]
        command = [mpirun, *options, sys.executable, "-m", "benchmarks.exchange", str(file)]
        subprocess.run(command, env={**os.environ, "OMP_NUM_THREADS": "1"}, check=True, timeout=900)
        return dict(json.loads(file.read_text()))


def measure_ring() -> dict[str, Times]:
    """Time the two-rank jobs on this rank."""
    return measure(Ring(2), ring_jobs())


def measure_halo() -> dict[str, Times]:
    """Time the four-rank job on this rank."""
    return measure(Mesh((2, 2), axes=("y", "x")), iter([halo_job()]))


@torch.no_grad()
def measure(topology: Ring | Mesh, jobs: Iterator[Job]) -> dict[str, Times]:
    """Check that the implementations of each job agree, and then time them."""
    exchanges, results = {}, {}
    for name, setting in {SAME_HOST: "on", OVER_GLOO: "off"}.items():
        os.environ["COLLECTIVES_SAME_HOST"] = setting
        exchanges[name] = Exchange(topology, RawDDPAdapter(dist.new_group()))
        exchanges[name].all_reduce(torch.zeros(1))  # A group selects its transport on first use.
    for job in jobs:
        ours = {name: partial(job.ours, exchange) for name, exchange in exchanges.items()}
        calls: dict[str, Callable[[], object]] = {BASELINE: job.baseline, REPEAT: job.baseline}
        calls |= {**ours, **job.others}
        expected = job.baseline()
        for call in calls.values():
            torch.testing.assert_close(call(), expected)
        results[job.title] = race(exchanges[SAME_HOST], calls, rounds=5)
    return results


def format_results(results: Mapping[str, Times]) -> str:
    """Return a table of the baseline's time, and of the other times relative to it."""
    _, *names = dict.fromkeys(name for times in results.values() for name in times)
    rows = []
    for title, times in results.items():
        ratios = [format_ratio(times[n], times[BASELINE]) if n in times else "-" for n in names]
        rows.append([title, format_duration(median(times[BASELINE])), *ratios])
    return format_table(["", BASELINE, *names], rows)


def plot(results: Mapping[str, Times]) -> None:
    """Plot the time of an exchange against the message size."""
    figure, sizes = Figure(figsize=(7, 4.4), layout="constrained"), list(SIZES.values())
    axes = figure.subplots()
    for name, (color, style) in STYLES.items():
        if name in results["4 B"]:
            rounds = [results[title][name] for title in SIZES]
            axes.loglog(sizes, list(map(median, rounds)), style, color=color, label=name, ms=4)
            low, high = list(map(min, rounds)), list(map(max, rounds))
            axes.fill_between(sizes, low, high, color=color, alpha=0.12, linewidth=0)
    axes.minorticks_off()
    axes.set_xticks(sizes, list(SIZES))
    axes.set_yticks([1e-5, 1e-4, 1e-3, 1e-2, 1e-1], ["10 µs", "100 µs", "1 ms", "10 ms", "100 ms"])
    axes.set(xlabel="message size per neighbor", ylabel="time per exchange")
    axes.legend(frameon=False)
    save_plot(figure, "speed.svg")


# ---- two ranks -----------------------------------------------------------------------------------


def ring_jobs() -> Iterator[Job]:
    """Yield the jobs for two ranks, where the peer is both the left and the right neighbor."""
    rank, peer = dist.get_rank(), 1 - dist.get_rank()
    yield from (exchange_job(rank, title) for title in SIZES)
    yield from (backward_job(rank, title) for title in ("1 KiB", "1 MiB"))
    many = list(torch.full((100, 1024), float(rank)))
    yield Job(
        "100 tensors of 4 KiB",
        lambda: list(zip(*[baseline_exchange(peer, peer, x, x) for x in many], strict=True)),
        lambda exchange: exchange.exchange(to_left=many, to_right=many),
    )
    block, weight = torch.ones(4096, 1024), torch.ones(1024, 64)
    yield Job(
        "ring of 16 MiB blocks, with matmul",
        lambda: [x @ weight for x in (block, baseline_shift(peer, peer, block))],
        lambda exchange: [x @ weight for _, x in exchange.ring_pass(block)],
    )


def exchange_job(rank: int, title: str) -> Job:
    """Return a job that sends a tensor of the size ``SIZES[title]`` to each neighbor."""
    peer, (a, b) = 1 - rank, torch.full((2, SIZES[title] // 4), float(rank))
    return Job(
        title,
        partial(baseline_exchange, peer, peer, a, b),
        lambda exchange: exchange.exchange(to_left=a, to_right=b),
        {RAW_GLOO: raw_gloo_calls(peer, a, b), **mpi_calls(peer, a, b)},
    )


def backward_job(rank: int, title: str) -> Job:
    """Like :func:`exchange_job`, but also return the gradients to their senders."""
    peer, x = 1 - rank, torch.full((SIZES[title] // 4,), float(rank), requires_grad=True)

    def gradient(exchange: Callable[[Tensor, Tensor], Pair]) -> Tensor:
        with torch.enable_grad():
            return torch.autograd.grad(exchange(x, x), x, [x, x])[0]

    return Job(
        f"{title}, forward and backward",
        partial(gradient, partial(BaselineExchange.apply, peer)),
        lambda exchange: gradient(lambda a, b: exchange.exchange(to_left=a, to_right=b)),
    )


class BaselineExchange(torch.autograd.Function):
    """The differentiable form of :func:`baseline_exchange` on two ranks, as in open_clip."""

    @staticmethod
    def forward(ctx: Any, peer: int, to_left: Tensor, to_right: Tensor) -> Pair:
        """Exchange the tensors."""
        ctx.peer = peer
        return baseline_exchange(peer, peer, to_left, to_right)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        """Exchange their gradients."""
        return None, *baseline_exchange(ctx.peer, ctx.peer, *gradients)


def baseline_exchange(left: int, right: int, to_left: Tensor, to_right: Tensor) -> Pair:
    """Exchange tensors with both neighbors using ``batch_isend_irecv``, as open_clip does."""
    from_left, from_right = torch.zeros_like(to_right), torch.zeros_like(to_left)
    operations = [
        dist.P2POp(dist.isend, to_right, right),
        dist.P2POp(dist.isend, to_left, left),
        dist.P2POp(dist.irecv, from_right, right),
        dist.P2POp(dist.irecv, from_left, left),
    ]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    return from_right, from_left


def baseline_shift(source: int, destination: int, tensor: Tensor) -> Tensor:
    """Send to one neighbor and receive from the other using ``batch_isend_irecv``."""
    received = torch.zeros_like(tensor)
    send, receive = (dist.isend, tensor, destination), (dist.irecv, received, source)
    for work in dist.batch_isend_irecv([dist.P2POp(*send), dist.P2POp(*receive)]):
        work.wait()
    return received


def raw_gloo_calls(peer: int, to_left: Tensor, to_right: Tensor) -> Callable[[], Pair]:
    """Return an exchange that calls the process group directly and reuses its buffers."""
    group: Any = dist.group.WORLD
    from_left, from_right = torch.empty_like(to_right), torch.empty_like(to_left)

    def exchange() -> Pair:
        works = [
            group.recv([from_left], peer, 0),
            group.recv([from_right], peer, 1),
            group.send([to_right], peer, 0),
            group.send([to_left], peer, 1),
        ]
        for work in works:
            work.wait()
        return from_left, from_right

    return exchange


def mpi_calls(peer: int, to_left: Tensor, to_right: Tensor) -> dict[str, Callable[[], Pair]]:
    """Return an MPI exchange that reuses its buffers, if mpirun launched this process."""
    if "OMPI_COMM_WORLD_SIZE" not in os.environ:
        return {}
    from mpi4py import MPI as mpi  # noqa: N811

    ranks = mpi.COMM_WORLD
    from_left, from_right = torch.empty_like(to_right), torch.empty_like(to_left)
    sends, receives = (to_right.numpy(), to_left.numpy()), (from_left.numpy(), from_right.numpy())

    def exchange() -> Pair:
        requests = [ranks.Irecv(x, peer, tag) for tag, x in enumerate(receives)]
        requests += [ranks.Isend(x, peer, tag) for tag, x in enumerate(sends)]
        mpi.Request.Waitall(requests)
        return from_left, from_right

    return {MPI: exchange}


# ---- four ranks ----------------------------------------------------------------------------------


def halo_job() -> Job:
    """Return a job that adds halos to the shards of a tensor on a 2 x 2 mesh."""
    row, column = divmod(dist.get_rank(), 2)
    groups = [
        dist.new_subgroups_by_enumeration(ranks)[0]
        for ranks in ([[0, 2], [1, 3]], [[0, 1], [2, 3]])
    ]
    padded = torch.ones(514, 514, 16)
    shard = padded[1:-1, 1:-1]
    unpadded = shard.contiguous()

    def gather_edges() -> Tensor:
        x = unpadded
        for dim, (position, group) in enumerate(zip((row, column), groups, strict=True)):
            edge = x.narrow(dim, 0 if position else -1, 1).contiguous()
            edges = [torch.empty_like(edge) for _ in range(2)]
            dist.all_gather(edges, edge, group)
            outside = torch.zeros_like(edge)
            around = (edges[0], x, outside) if position else (outside, x, edges[1])
            x = torch.cat(around, dim)
        return x

    return Job(
        "halo of 512 x 512 x 16, 4 ranks",
        gather_edges,
        lambda exchange: exchange.halo_exchange(shard, {0: "y", 1: "x"}, out=padded),
    )


if __name__ == "__main__":  # The entry point of each rank under mpirun.
    with RawDDPAdapter(device="cpu", timeout=60):
        serialized = json.dumps(measure_ring())
        if dist.get_rank() == 0:
            Path(sys.argv[1]).write_text(serialized)
