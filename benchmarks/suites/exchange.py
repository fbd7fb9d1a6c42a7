"""Times exchanges against plain torch.distributed code and, on CPUs, against MPI."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, functional

from ..baselines import by_hand, direct
from ..baselines.by_hand import Pair
from ..baselines.messages import wait_for
from ..harness import (
    BLUE,
    LAUNCH_TIMEOUT,
    ORANGE,
    Times,
    check_agreement,
    device,
    dtype,
    equalize_conditions,
    format_ratio,
    format_table,
    is_tiny,
    on_gpus,
    run_ranks,
    save_plot,
    synchronize,
)
from ..timing import format_duration, race

# Implementation names, used as column headings.
BASELINE = "baseline"
REPEAT = "baseline again (A/A)"
SAME_NODE = "ours, same node"
OVER_GLOO = "ours, gloo"
OURS = "ours"
UNVERIFIED = "ours, `verify=False`"
BATCHED = "`batch_isend_irecv`"
MPI = "mpi4py"

TRANSPORTS = {SAME_NODE: "1", OVER_GLOO: "0"}  # The values of COLLECTIVES_SAME_NODE.

ROUNDS = 9
SIZES = {
    "4 B": 4,
    "1 KiB": 2**10,
    "64 KiB": 2**16,
    "256 KiB": 2**18,  # Two of these are too big to fit in one envelope.
    "1 MiB": 2**20,
    "8 MiB": 2**23,
    "64 MiB": 2**26,
}
STYLES = {
    BASELINE: ("#8a97a5", "s-"),
    OVER_GLOO: (ORANGE, "o-"),
    BATCHED: ("#8a97a5", "--"),
    SAME_NODE: (BLUE, "o-"),
    MPI: ("#22384f", ":"),
}

Call = Callable[[], object]


class Job(NamedTuple):
    """One row of a table: several implementations that return the same result.

    Args:
        title: The label of the row.
        baseline: The implementation in plain torch.distributed.
        ours: The implementation that uses an Exchange.
        others: Any additional implementations, by name.
    """

    title: str
    baseline: Call
    ours: Callable[[Exchange], object]
    others: Mapping[str, Call] = {}


def report() -> str:
    """Run the jobs and return the table. On CPUs, also save the plot."""
    results = run_two_ranks()
    if not on_gpus():
        plot(results)
    return format_results(results)


def run_two_ranks() -> dict[str, Times]:
    """Run the two-rank jobs. On CPUs, they run under mpirun if mpi4py is installed."""
    search_path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    mpirun = shutil.which("mpirun", path=search_path)
    if on_gpus() or mpirun is None or find_spec("mpi4py") is None:
        return run_ranks(2, measure_ring)[0]

    with TemporaryDirectory() as folder:
        file = Path(folder) / "results.json"
        options = ["--allow-run-as-root", "--oversubscribe", "--bind-to", "none", "-n", "2"]
        program = [sys.executable, "-m", "benchmarks.suites.exchange", str(file)]
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        subprocess.run(
            [mpirun, *options, *program], env=environment, check=True, timeout=LAUNCH_TIMEOUT
        )
        return dict(json.loads(file.read_text()))


def measure_ring() -> dict[str, Times]:
    """Time the two-rank jobs on this rank."""
    return measure(Ring(2), ring_jobs())


@torch.no_grad()
def measure(topology: Ring | Mesh, jobs: Iterable[Job]) -> dict[str, Times]:
    """Check that each job's implementations agree, then time them."""
    exchanges = make_exchanges(topology)
    referee = next(iter(exchanges.values()))  # Any Exchange will do for gathering the times.
    results = {}
    for job in jobs:
        calls = {BASELINE: job.baseline, REPEAT: job.baseline}
        for name, exchange in exchanges.items():
            calls[name] = partial(job.ours, exchange)
        calls.update(job.others)
        results[job.title] = compare(job.title, calls, referee)
    return results


def compare(title: str, calls: Mapping[str, Call], referee: Exchange) -> Times:
    """Check that every call returns the same result as the baseline, then time the calls."""
    if dist.get_rank() == 0:
        print(f"  {title}", flush=True)
    expected = calls[BASELINE]()
    for name, call in calls.items():
        check_agreement(f"{title}, {name}", call(), expected)
    if on_gpus():
        calls = {name: partial(call_and_wait, call) for name, call in calls.items()}
    return race(referee, calls, rounds=1 if is_tiny() else ROUNDS)


def call_and_wait(call: Call) -> None:
    """Call a function and wait for the device to finish the work it queued."""
    call()
    synchronize()


def make_exchanges(topology: Ring | Mesh) -> dict[str, Exchange]:
    """Return an Exchange for each "ours" column, each on a separate process group."""
    if on_gpus():
        return {
            OURS: Exchange(topology, RawDDPAdapter(_new_group())),
            UNVERIFIED: Exchange(topology, RawDDPAdapter(_new_group()), verify=False),
        }
    return {name: Exchange(topology, RawDDPAdapter(make_group(name))) for name in TRANSPORTS}


def make_group(transport: str) -> dist.ProcessGroup:
    """Create a group of all ranks that uses the given transport from ``TRANSPORTS``."""
    os.environ["COLLECTIVES_SAME_NODE"] = TRANSPORTS[transport]
    group = _new_group()
    functional.all_reduce(torch.zeros(1), group=group)  # The first call locks in the transport.
    return group


def format_results(results: Mapping[str, Times]) -> str:
    """Return a table showing the baseline's time and the other times as ratios to it."""
    names: list[str] = []
    for times in results.values():
        names += [name for name in times if name not in names]
    names.remove(BASELINE)

    rows = []
    for title, times in results.items():
        baseline = times[BASELINE]
        row = [title, format_duration(median(baseline))]
        for name in names:
            if name in times:
                row.append(format_ratio(times[name], baseline))
            else:
                row.append("-")
        rows.append(row)
    return format_table(["", BASELINE, *names], rows)


def plot(results: Mapping[str, Times]) -> None:
    """Plot the time of an exchange against the message size."""
    from matplotlib.figure import Figure  # Imported here because the ranks do not need it.

    figure = Figure(figsize=(7, 4.4), layout="constrained")
    axes = figure.subplots()
    sizes = list(SIZES.values())
    for name, (color, style) in STYLES.items():
        if name not in results["4 B"]:
            continue
        by_size = [results[title][name] for title in SIZES]
        medians = [median(rounds) for rounds in by_size]
        lowest = [min(rounds) for rounds in by_size]
        highest = [max(rounds) for rounds in by_size]
        axes.loglog(sizes, medians, style, color=color, label=name.strip("`"), markersize=4)
        axes.fill_between(sizes, lowest, highest, color=color, alpha=0.12, linewidth=0)
    axes.minorticks_off()
    # Split each label over two lines so that adjacent labels don't overlap.
    axes.set_xticks(sizes, [title.replace(" ", "\n") for title in SIZES])
    axes.set_yticks([1e-5, 1e-4, 1e-3, 1e-2, 1e-1], ["10 µs", "100 µs", "1 ms", "10 ms", "100 ms"])
    axes.set(xlabel="message size per neighbor", ylabel="time per exchange")
    axes.legend(frameon=False)
    save_plot(figure, "speed.svg")


def filled(*shape: int) -> Tensor:
    """Return a tensor on this rank's device, filled with a different value on each rank."""
    return torch.full(shape, dist.get_rank() + 1, device=device(), dtype=dtype())


def message(num_bytes: int) -> Tensor:
    """Return a vector that takes up ``num_bytes`` bytes."""
    return filled(num_bytes // dtype().itemsize)


# ---- Two ranks, so each rank's left and right neighbor are the same peer -------------------------


def ring_jobs() -> Iterator[Job]:
    """Yield the jobs for two ranks."""
    titles = ["4 B"] if is_tiny() else list(SIZES)
    for title in titles:
        yield exchange_job(title)
    yield backward_job("1 KiB")
    yield backward_job("1 MiB")
    yield many_tensors_job()
    yield ring_pass_job()


def exchange_job(title: str) -> Job:
    """Return a job that sends a tensor of ``SIZES[title]`` bytes to each neighbor."""
    to_left = message(SIZES[title])
    to_right = -to_left
    others: dict[str, Call] = {BATCHED: partial(by_hand.swap, to_left, to_right)}
    if "OMPI_COMM_WORLD_SIZE" in os.environ:
        others[MPI] = mpi_exchange(direct.other_rank(), to_left, to_right)
    buffer = to_left.new_empty(2, len(to_left))
    return Job(
        title,
        baseline=partial(direct.swap, to_left, to_right, out=buffer),
        ours=lambda exchange: exchange.exchange(to_left=to_left, to_right=to_right),
        others=others,
    )


def backward_job(title: str) -> Job:
    """Like :func:`exchange_job`, but including the backward pass."""
    x = message(SIZES[title]).requires_grad_()

    @torch.enable_grad()
    def both_passes(swap: Callable[[Tensor, Tensor], Pair]) -> object:
        return torch.autograd.grad(swap(x, x), x, grad_outputs=[x, x])

    def ours(exchange: Exchange) -> object:
        return both_passes(lambda left, right: exchange.exchange(to_left=left, to_right=right))

    return Job(
        f"{title}, forward and backward",
        baseline=partial(both_passes, direct.Swap.apply),
        ours=ours,
        others={BATCHED: partial(both_passes, by_hand.Swap.apply)},
    )


def many_tensors_job() -> Job:
    """Return a job that sends a list of small tensors to each neighbor."""
    count = 3 if is_tiny() else 100
    to_left = [message(4096) + index for index in range(count)]
    to_right = [-x for x in to_left]
    outgoing = torch.cat(to_right + to_left)
    incoming = torch.empty_like(outgoing)
    received = incoming.chunk(2 * count)

    def baseline() -> object:
        torch.cat(to_right + to_left, out=outgoing)
        wait_for(direct.start_swap(outgoing, incoming))
        return received[:count], received[count:]

    def ours(exchange: Exchange) -> object:
        return exchange.exchange(to_left=to_left, to_right=to_right)

    return Job(f"{count} tensors of 4 KiB", baseline, ours)


def ring_pass_job() -> Job:
    """Return a job that multiplies each rank's block by a matrix, overlapped with the transfer."""
    mib = 1 if is_tiny() else 16
    block = message(mib * 2**20).view(-1, 1024)
    received = torch.empty_like(block)
    weight = filled(1024, 64)

    def baseline() -> object:
        works = direct.start_swap(block, received)
        own_product = block @ weight
        wait_for(works)
        return [own_product, received @ weight]

    def ours(exchange: Exchange) -> object:
        return [x @ weight for _, x in exchange.ring_pass(block)]

    return Job(f"ring of {mib} MiB blocks, with matmul", baseline, ours)


def mpi_exchange(peer: int, to_left: Tensor, to_right: Tensor) -> Call:
    """Return an MPI exchange that reuses its buffers. Only works under mpirun."""
    from mpi4py import MPI as mpi  # noqa: N811

    ranks = mpi.COMM_WORLD
    from_left = torch.empty_like(to_right)
    from_right = torch.empty_like(to_left)
    sends = [to_right.numpy(), to_left.numpy()]
    receives = [from_left.numpy(), from_right.numpy()]

    def exchange() -> Pair:
        requests = [ranks.Irecv(x, peer, tag) for tag, x in enumerate(receives)]
        requests += [ranks.Isend(x, peer, tag) for tag, x in enumerate(sends)]
        mpi.Request.Waitall(requests)
        return from_left, from_right

    return exchange


def _new_group() -> dist.ProcessGroup:
    group = dist.new_group()
    assert isinstance(group, dist.ProcessGroup)  # Every rank is a member.
    return group


if __name__ == "__main__":  # Each rank starts here when launched by mpirun.
    equalize_conditions()
    with RawDDPAdapter(device="cpu", timeout=60):
        serialized = json.dumps(measure_ring())
        if dist.get_rank() == 0:
            Path(sys.argv[1]).write_text(serialized)
