"""Measures how one rank's costs grow with the size of the job.

The first table counts the resources that real processes use at startup. The second is an estimate:
it times a single rank's host code, with fake peers that reply instantly.
"""

from __future__ import annotations

import gc
import math
import time
from collections.abc import Callable, Sequence
from statistics import median, median_low
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from tests.support.echo import BATCH_SIZE, echo_ring
from tests.support.hosts import (
    Cluster,
    LocalHost,
    Resources,
    count_resources,
    missing_requirement,
    record,
)

from ..harness import NotMeasuredError, format_table

# ---- Startup, on real processes ------------------------------------------------------------------

REAL_SIZES = (8, 33, 128)
RANKS_PER_NODE = 8
IDLE_SECONDS = 5
SETTLING_SECONDS = 2  # Slower ranks get this long to leave the barrier before we measure idle time.
STAGES = {
    "plain": "plain PyTorch",
    "exchange": "after an `exchange`",
    "all_gather": "after a CPU `all_gather`",
}


class Usage(NamedTuple):
    """What a rank has used since it started, and the fraction of a core that it uses when idle."""

    resources: Resources
    idle_cpu: float


def measure_usage(start: Resources) -> Usage:
    """Measure this rank while the whole job is idle. Every rank must call this."""
    dist.barrier()
    now = count_resources()
    # Leave out the files that this fork inherited, but count its main thread.
    resources = now.since(start)._replace(threads=now.threads)
    time.sleep(SETTLING_SECONDS)
    cpu_before = time.process_time()
    time.sleep(IDLE_SECONDS)
    idle_cpu = (time.process_time() - cpu_before) / IDLE_SECONDS
    time.sleep(SETTLING_SECONDS)
    dist.barrier()
    return Usage(resources, idle_cpu)


def start_up() -> None:
    """Record this rank's usage after each of the ``STAGES``."""
    start = count_resources()
    x = torch.ones(4)
    dist.init_process_group("gloo")
    record(plain=measure_usage(start))
    ring = Exchange(Ring, RawDDPAdapter())
    ring.exchange(to_left=x, to_right=x)
    record(exchange=measure_usage(start))
    ring.all_gather(x)
    record(all_gather=measure_usage(start))


def format_usage(ranks: Sequence[Usage]) -> list[str]:
    """Format one table row. Each cell is a median across ranks, except rank 0's open files."""
    columns = zip(*(rank.resources for rank in ranks), strict=True)
    typical = Resources(*map(median_low, columns))
    return [
        f"{typical.store_connections}",
        f"{typical.store_requests:,}",
        f"{typical.open_files:,}",
        f"{ranks[0].resources.open_files:,}",
        f"{typical.threads}",
        f"{median(rank.idle_cpu for rank in ranks):.2%}",
    ]


def startup_table() -> str:
    """Run one job per size, and return the table."""
    rows = []
    for size in REAL_SIZES:
        with Cluster(math.ceil(size / RANKS_PER_NODE)) as cluster:
            job = cluster.ranks(start_up, RANKS_PER_NODE, world_size=size, quick_exit=True)
            job.check(timeout=900)
            ranks = job.records()
        for stage, title in STAGES.items():
            rows.append([str(size), title, *format_usage([rank[stage] for rank in ranks])])
    header = ["store connections", "store requests", "open files", "on rank 0", "threads"]
    return format_table(["ranks", "per rank", *header, "idle CPU"], rows)


# ---- Modeled host time per call ------------------------------------------------------------------

MODELED_SIZES = (8, 128, 1024, 16_384)
WARM_UP_CALLS = 3
ROUNDS = 7
CALLS_PER_ROUND = 20


class Case(NamedTuple):
    """A call to time, with flags for whether its input and output grow with the world size."""

    call: Callable[[Exchange, Tensor], Tensor]
    splits_input: bool = False
    concatenates: bool = False


CASES = {
    "`exchange`": Case(lambda e, x: e.exchange(to_left=x, to_right=x).from_left),
    "`all_reduce`": Case(lambda e, x: e.all_reduce(x)),
    "`reduce_scatter`": Case(lambda e, x: e.reduce_scatter(x), splits_input=True),
    '`all_to_all(shapes="same")`': Case(
        lambda e, x: e.all_to_all(x, shapes="same"), splits_input=True, concatenates=True
    ),
    '`all_gather(shapes="same")`': Case(
        lambda e, x: e.all_gather(x, shapes="same"), concatenates=True
    ),
    "`all_gather` with shape discovery": Case(lambda e, x: e.all_gather(x), concatenates=True),
}


def host_time(case: Case, size: int) -> float:
    """Return the CPU seconds that one rank spends on a call and its backward pass."""
    exchange = echo_ring(size)
    x = torch.ones(BATCH_SIZE * (size if case.splits_input else 1), requires_grad=True)
    # If our fake peers cause the output to have the wrong size, autograd will reject this gradient.
    gradient = torch.ones(BATCH_SIZE * (size if case.concatenates else 1))

    def time_calls(count: int) -> float:
        start = time.process_time()
        for _ in range(count):
            torch.autograd.grad(case.call(exchange, x), x, gradient)
        return (time.process_time() - start) / count

    time_calls(WARM_UP_CALLS)
    return median(time_calls(CALLS_PER_ROUND) for _ in range(ROUNDS))


def model_table() -> str:
    """Time every case at every size, and return the table."""
    rows = []
    for title, case in CASES.items():
        rows.append([title, *(f"{1000 * host_time(case, size):.2f}" for size in MODELED_SIZES)])
    header = [f"{size:,} ranks" for size in MODELED_SIZES]
    return format_table(["Modeled host time, in ms", *header], rows)


def record_model_table() -> None:
    """Build and record the host time table.

    This runs in a child process, because later benchmarks may need to fork the main process.
    """
    torch.set_num_threads(1)
    gc.unfreeze()  # A real rank pays for garbage collection.
    record(table=model_table())


# ---- The report ----------------------------------------------------------------------------------

MODEL_LEGEND = """\
**The next table is a model, not a measurement of a real job.** A single process runs one rank's
real host code for a call and its backward pass, along the code path for GPUs. Its envelopes are
echoed straight back, and NCCL is replaced by a stub that does nothing. The times are lower bounds:
they leave out the network, gloo, PyTorch's NCCL calls and waiting for other ranks. They vary by
up to a factor of five across our test machines, so focus on how they grow along each row."""


def report() -> str:
    """Return both tables."""
    if reason := missing_requirement():
        raise NotMeasuredError(reason)
    startup = startup_table()
    with LocalHost() as host:
        job = host.ranks(record_model_table)
        job.check()
        model = job.records()[0]["table"]
    return f"{startup}\n\n{MODEL_LEGEND}\n\n{model}"
