"""Counts the host's work per step for each operation, compared with a hand-written version.

This runs under the CUDA emulator, with one process per rank, real values and no part of the library
mocked. For the basic collectives, it also counts memory, traffic and connections. The last table is
the exception: it has too many ranks for the emulator, so it uses the simulator and an NCCL stub. To
print the counts for selected jobs as JSON, run::

    python -m tests.support.cuda_emulator python -m benchmarks.suites.host ring clip all_gather
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from types import FrameType
from typing import NamedTuple
from unittest import mock

import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.parallel import to_local
from collectives.testing import SimulatedAdapter, simulate
from tests.support import cuda_emulator
from tests.support.simulated_nccl import sent_envelopes, use_simulated_nccl

from ..harness import GPU_VARIABLE, NotMeasuredError, check_agreement, format_table, launch
from .host_collectives import COLLECTIVES, INPUT_BYTES, RANKS, SIMULATED_RANKS, simulated_all_to_all
from .host_jobs import JOBS, Step


class Counts(NamedTuple):
    """The work one rank does in a steady-state step."""

    python_calls: int
    kernels: int
    nccl_calls: int
    syncs: int


class Row(NamedTuple):
    """The counts for both implementations of a job."""

    ours: Counts
    by_hand: Counts


class Footprint(NamedTuple):
    """The cost of a collective on one rank.

    Args:
        python_calls: The number of Python function calls in a steady-state step.
        kernels: The number of kernels in that step, excluding NCCL kernels.
        peak_memory: The peak number of extra bytes that the step allocates through PyTorch,
            including its results.
        bytes_moved: The number of bytes that the step sends, as modeled by the emulator.
        peers: The number of ranks with point-to-point connections to this one, summed over
            communicators.
        nccl_memory: The total memory used by NCCL connections, in bytes, as modeled by the
            emulator.
    """

    python_calls: int
    kernels: int
    peak_memory: int
    bytes_moved: int
    peers: int
    nccl_memory: int


class Footprints(NamedTuple):
    """The footprints of our collective and its PyTorch equivalent."""

    ours: Footprint
    by_hand: Footprint


class SimulatedCounts(NamedTuple):
    """The host-side work that a simulated rank does in one step."""

    envelopes: int
    peers: int
    python_calls: int


class CallCounter:
    """A ``sys.setprofile`` callback that counts Python function calls.

    It skips the emulator's kernels and the simulator's transports, since those wouldn't run on a
    real GPU. It also skips the loop that polls for an envelope, because the number of iterations
    depends on when the peer arrives.
    """

    def __init__(self) -> None:
        self.calls = 0
        self._skipped_frame: FrameType | None = None

    def __call__(self, frame: FrameType, event: str, _argument: object) -> None:
        """Handle a profiler event."""
        if self._skipped_frame is not None:
            if event == "return" and frame is self._skipped_frame:
                self._skipped_frame = None
        elif event == "call":
            is_emulated_kernel = "cuda_emulator" in frame.f_code.co_filename
            is_simulator = frame.f_code.co_filename.endswith(("_world.py", "simulated_nccl.py"))
            is_wait = frame.f_code.co_name == "receive_envelope"
            if is_emulated_kernel or is_simulator or is_wait:
                self._skipped_frame = frame
            else:
                self.calls += 1


def count(step: Step) -> Counts:
    """Run a step and return this rank's counts."""
    kernels_before = cuda_emulator.count_kernels()
    nccl_calls_before = cuda_emulator.count_nccl_calls()
    syncs_before = cuda_emulator.count_host_syncs()
    counter = CallCounter()

    gc.disable()  # Garbage collection would run finalizers left over from earlier steps.
    sys.setprofile(counter)
    step()
    sys.setprofile(None)
    gc.enable()

    return Counts(
        python_calls=counter.calls,
        kernels=cuda_emulator.count_kernels() - kernels_before,
        nccl_calls=cuda_emulator.count_nccl_calls() - nccl_calls_before,
        syncs=cuda_emulator.count_host_syncs() - syncs_before,
    )


def warm_up(step: Step) -> list[torch.Tensor]:
    """Run the step until it reaches a steady state, and return this rank's shard of the results."""
    step()  # The first step connects the ranks, and the first two fill caches.
    return [to_local(result.detach()) for result in step()]


def count_job(name: str, exchange: Exchange) -> Row:
    """Count the work in both implementations of a job on this rank, and check that they agree."""
    torch.manual_seed(0)
    steps = JOBS[name].prepare(exchange)
    our_results = warm_up(steps.ours)
    our_counts = count(steps.ours)
    expected = warm_up(steps.by_hand)
    row = Row(our_counts, count(steps.by_hand))
    check_agreement(name, our_results, expected)
    return row


def count_on_rank(names: Sequence[str]) -> dict[str, Row]:
    """Run :func:`count_job` for each of the given jobs on this rank."""
    # The profiler only sees its own thread, so keep backward from running on autograd's device
    # thread.
    torch.autograd.set_multithreading_enabled(False)
    exchange = Exchange(Ring, RawDDPAdapter())
    return {name: count_job(name, exchange) for name in names}


def select_own_machine(rank: int) -> None:
    """Put each rank on a separate emulated machine, since a machine only has five GPUs."""
    os.environ[cuda_emulator.MACHINE_VARIABLE] = str(rank)


def highest[Costs: (Counts, Footprint, SimulatedCounts)](ranks: Sequence[Costs]) -> Costs:
    """Return the maximum of each count across ranks."""
    by_count = zip(*ranks, strict=True)
    return type(ranks[0])(*map(max, by_count))


def busiest(ranks: Sequence[Row]) -> Row:
    """Return the maximum counts across ranks, for both implementations."""
    ours = highest([row.ours for row in ranks])
    by_hand = highest([row.by_hand for row in ranks])
    return Row(ours, by_hand)


def run_emulated[T](world_size: int, function: Callable[..., T], *args: object) -> list[T]:
    """Run ``function(*args)`` in one new process per rank and return the per-rank results.

    Raises:
        NotMeasuredError: The emulator is not active.
    """
    if not cuda_emulator.IS_ACTIVE:
        raise NotMeasuredError("it needs the CUDA emulator, which `make bench ARGS=host` provides")
    os.environ[GPU_VARIABLE] = "1"
    # Fork the ranks, so that we don't have to import torch in each of 64 processes.
    return launch(world_size, function, args, prepare=select_own_machine, start_method="fork")


def count_jobs(names: Sequence[str]) -> dict[str, Row]:
    """Run the jobs, with one launch for each world size."""
    # We're about to fork, so imports that check for a GPU must not initialize CUDA.
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    for name in names:
        for module in JOBS[name].imports:
            import_module(module)

    rows = {}
    for world_size in sorted({JOBS[name].ranks for name in names}):
        selected = [name for name in names if JOBS[name].ranks == world_size]
        by_rank = run_emulated(world_size, count_on_rank, selected)
        for name in selected:
            rows[name] = busiest([rank[name] for rank in by_rank])
    return rows


def format_counts(rows: Mapping[str, Row]) -> str:
    """Return a table where each cell shows our count followed by the hand-written code's."""
    lines = []
    for name, job in JOBS.items():
        row = rows[name]
        pairs = zip(row.ours, row.by_hand, strict=True)
        cells = [f"{ours:,} / {by_hand:,}" for ours, by_hand in pairs]
        lines.append([job.title, str(job.ranks), *cells])
    header = ["ours / by hand", "ranks", "Python calls", "kernels", "NCCL calls", "host syncs"]
    return format_table(header, lines)


# ---- Memory, traffic and connections -------------------------------------------------------------


def nccl_totals() -> tuple[int, int, int]:
    """Return the bytes sent, peer count and memory, summed over this rank's communicators."""
    communicators = cuda_emulator.communicators()
    return (
        sum(c.bytes_moved for c in communicators),
        sum(max(c.send_peers, c.receive_peers) for c in communicators),
        sum(c.memory for c in communicators),
    )


def measure(steps: Sequence[Step]) -> Footprint:
    """Return the last step's cost on this rank, including connections made by any of the steps."""
    _, peers_before, nccl_memory_before = nccl_totals()
    *earlier_steps, last_step = steps
    for step in earlier_steps:
        step()
    torch.cuda.synchronize()
    gc.collect()  # Freeing old garbage during the step would make its peak memory look lower.
    torch.cuda.reset_peak_memory_stats()
    memory_before = torch.cuda.memory_allocated()
    moved_before, _, _ = nccl_totals()

    counts = count(last_step)

    moved, peers, nccl_memory = nccl_totals()
    return Footprint(
        python_calls=counts.python_calls,
        kernels=counts.kernels,
        peak_memory=torch.cuda.max_memory_allocated() - memory_before,
        bytes_moved=moved - moved_before,
        peers=peers - peers_before,
        nccl_memory=nccl_memory - nccl_memory_before,
    )


def measure_on_rank(name: str) -> Footprints:
    """Measure our collective and PyTorch's on this rank, and check that they agree."""
    torch.autograd.set_multithreading_enabled(False)
    gc.freeze()  # Otherwise, garbage collection would trigger copy-on-write in much of this fork.
    torch.manual_seed(dist.get_rank())
    group = dist.new_group()  # Keep PyTorch's calls from reusing connections that ours opened.
    assert isinstance(group, dist.ProcessGroup)
    steps = [COLLECTIVES[name].prepare(group, number) for number in range(3)]
    ours = measure([step.ours for step in steps])
    by_hand = measure([step.by_hand for step in steps])
    check_agreement(name, steps[-1].ours(), steps[-1].by_hand())
    return Footprints(ours, by_hand)


def measure_collective(name: str) -> Footprints:
    """Measure a collective and return the maximum costs across ranks.

    We use fresh processes, because NCCL would reuse the connections from an earlier collective.
    """
    ours, by_hand = zip(*run_emulated(RANKS, measure_on_rank, name), strict=True)
    return Footprints(highest(ours), highest(by_hand))


def format_footprints(rows: Mapping[str, Footprints]) -> str:
    """Return a table where each cell shows our cost followed by PyTorch's."""

    def cells(footprint: Footprint) -> list[str]:
        return [
            f"{footprint.python_calls:,}",
            f"{footprint.kernels:,}",
            f"{footprint.peak_memory / INPUT_BYTES:.2f}",
            f"{footprint.bytes_moved / INPUT_BYTES:.2f}",
            f"{footprint.peers:,}",
        ]

    lines = []
    for name, row in rows.items():
        pairs = zip(cells(row.ours), cells(row.by_hand), strict=True)
        lines.append([COLLECTIVES[name].title, *map(" / ".join, pairs)])
    header = ["Python calls", "kernels", "peak memory", "bytes moved", "peers"]
    return format_table(["ours / torch", *header], lines)


# ---- Many simulated ranks ------------------------------------------------------------------------


def count_on_simulated_rank(adapter: SimulatedAdapter, has_cat_sizes: bool) -> SimulatedCounts:
    """Count the work in the second step of an ``all_to_all`` whose sizes change every step."""
    exchange = Exchange(Ring, adapter)
    use_simulated_nccl(exchange, moves_data=False)
    first, second = (simulated_all_to_all(exchange, n, has_cat_sizes=has_cat_sizes) for n in (0, 1))
    first()
    envelopes_before = sent_envelopes(exchange)
    counter = CallCounter()

    sys.setprofile(counter)
    second()
    sys.setprofile(None)

    envelopes = sent_envelopes(exchange) - envelopes_before
    return SimulatedCounts(envelopes.total(), peers=len(envelopes), python_calls=counter.calls)


# The cache limit is per process, so simulated ranks would evict each other's entries.
@mock.patch("collectives._engine.endpoint._MAX_CACHED_TRANSFERS", sys.maxsize)
def simulated_table() -> str:
    """Run the simulations and return a table of the maximum counts across ranks."""
    lines = []
    for title, has_cat_sizes in [("`sizes=` and `cat_sizes=`", True), ("only `sizes=`", False)]:
        for world_size in SIMULATED_RANKS:
            gc.disable()  # Garbage collection would run other ranks' finalizers.
            counts = highest(simulate(world_size, count_on_simulated_rank, has_cat_sizes))
            gc.enable()
            lines.append([title, str(world_size), *(f"{value:,}" for value in counts)])
    header = ["simulated ranks", "envelopes", "peers on the host", "Python calls"]
    return format_table(["`all_to_all` with", *header], lines)


# ---- The report ----------------------------------------------------------------------------------

FOOTPRINT_LEGEND = f"""\
The next table compares `collectives.functional` with PyTorch's built-in calls on {RANKS} ranks,
each with a {INPUT_BYTES // 1024} KiB bf16 input. Peak memory and bytes moved (sent per rank) cover
the forward and backward passes, and are given as multiples of the input size. The last column
shows how many peers NCCL has point-to-point connections to, each of which
[takes memory](../docs/gpus.md#communicator-memory-usage). **Bytes moved come from a model,** which
assumes ring algorithms."""

SIMULATED_LEGEND = """\
The last table counts one rank's work in the forward and backward passes of an `all_to_all` whose
sizes change every step, as they do in a mixture-of-experts model. **These ranks are simulated in a
single process, and NCCL is replaced by a stub** that doesn't move any data. They send the same
envelopes as they would on GPUs. The Python call counts exclude the transports and PyTorch's NCCL
calls, so they're lower than in the previous table."""


def report() -> str:
    """Run all the jobs and collectives, and return the tables."""
    counts = format_counts(count_jobs(list(JOBS)))
    footprints = format_footprints({name: measure_collective(name) for name in COLLECTIVES})
    source = "These counts are from emulated A100s."
    simulated = simulated_table()  # Run this last, since we can't fork after starting threads.
    sections = [counts, FOOTPRINT_LEGEND, footprints, source, SIMULATED_LEGEND, simulated]
    return "\n\n".join(sections)


def main() -> None:
    """Print our counts, or the baseline's, for the jobs given on the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suites.host", description=__doc__)
    parser.add_argument("jobs", nargs="+", choices=[*JOBS, *COLLECTIVES])
    parser.add_argument(
        "--by-hand", action="store_true", help="print the plain PyTorch baseline's counts instead"
    )
    options = parser.parse_args()
    rows: dict[str, Row | Footprints] = {
        **count_jobs([name for name in options.jobs if name in JOBS]),
        **{name: measure_collective(name) for name in options.jobs if name in COLLECTIVES},
    }
    counts = {name: row.by_hand if options.by_hand else row.ours for name, row in rows.items()}
    print(json.dumps({name: values._asdict() for name, values in counts.items()}, indent=2))


if __name__ == "__main__":
    main()
