"""``make bench``: time exchanges against the code that people write without this library.

Prints a table, and writes bench.json, speed.svg and scale.svg. Speed is shown and never asserted: a
busy machine must not fail anybody's build.
"""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
import sys
from collections import defaultdict
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from textwrap import fill

import torch
from matplotlib import pyplot

from collectives.testing import Traffic

from .jobs import BARE, MPI, OVER_GLOO, SAME_HOST, SIZES, USUAL, in_bytes
from .scale import FLAT, GROWING, traffic

Samples = dict[str, dict[str, list[float]]]  # seconds, by job, way and round
Counts = dict[str, dict[int, Traffic]]  # by operation and number of ranks

BLUE, ORANGE = "#1c6fd1", "#d9560b"
STYLES = {
    USUAL: ("the function that people copy", "#8a97a5", "s-"),
    OVER_GLOO: ("this library, over gloo", ORANGE, "o-"),
    BARE: ("bare calls of gloo", ORANGE, ":"),
    SAME_HOST: ("this library, same host", BLUE, "o-"),
    MPI: ("mpi4py", "#22384f", ":"),
}


def main(folder: Path) -> None:
    """Run everything; a few minutes."""
    folder.mkdir(exist_ok=True)
    samples = run_ranks(2) | run_ranks(4)
    counts = {name: {2**n: traffic(name, 2**n) for n in range(1, 11)} for name in FLAT}
    counts |= {name: {2**n: traffic(name, 2**n) for n in range(1, 7)} for name in GROWING}
    machine = f"{platform.platform()}, {os.cpu_count()} cores, torch {torch.__version__}"
    results = {"machine": machine, "seconds": samples, "messages and bytes": counts}
    (folder / "bench.json").write_text(json.dumps(results, indent=1))
    pyplot.rcParams.update(
        {"svg.hashsalt": "", "axes.spines.top": False, "axes.spines.right": False}
    )
    draw_speed(samples, folder / "speed.svg")
    draw_scale(counts, folder / "scale.svg")
    print(f"\n{machine}; all samples and pictures: {folder}/")


def run_ranks(count: int) -> Samples:
    """Run the jobs for so many ranks of this machine; under MPI where mpi4py is installed."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    launcher += [f"--nproc-per-node={count}"]
    if find_spec("mpi4py") and (mpirun := shutil.which("mpirun", path=path)):
        options = "--allow-run-as-root", "--oversubscribe", "--bind-to", "none", "-n", str(count)
        launcher = [mpirun, *options, sys.executable]
    with TemporaryDirectory() as folder:
        file = Path(folder) / "samples.json"
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONWARNINGS": "ignore"}
        subprocess.run([*launcher, "-m", "benchmarks.jobs", file], env=environment, check=True)
        samples: Samples = json.loads(file.read_text())
        return samples


def draw_speed(samples: Samples, file: Path) -> None:
    """Draw how long an exchange takes, by size."""
    figure, ax = pyplot.subplots(figsize=(7, 4.4), layout="constrained")
    for way, (label, color, style) in STYLES.items():
        if way in samples[in_bytes(SIZES[0])]:
            rounds = [samples[in_bytes(size)][way] for size in SIZES]
            ax.plot(SIZES, list(map(median, rounds)), style, color=color, label=label, markersize=4)
            low, high = list(map(min, rounds)), list(map(max, rounds))
            ax.fill_between(SIZES, low, high, color=color, alpha=0.12, linewidth=0)
    ax.set_xscale("log", base=2)
    ax.set_yscale("log")
    ax.set_xticks(SIZES[::2], list(map(in_bytes, SIZES[::2])))
    ax.set_yticks([1e-5, 1e-4, 1e-3, 1e-2, 1e-1], ["10 µs", "100 µs", "1 ms", "10 ms", "100 ms"])
    ax.set(xlabel="size of the tensor for each neighbor", ylabel="time of an exchange")
    ax.grid(alpha=0.3)
    ax.legend(frameon=False)
    figure.savefig(file, metadata={"Date": None})


def draw_scale(counts: Counts, file: Path) -> None:
    """Draw what a rank sends in one call, by number of ranks; equal curves as one."""
    figure, axes = pyplot.subplots(1, 2, figsize=(9, 4), layout="constrained")
    for column, (ax, unit) in enumerate(zip(axes, (1, 1024), strict=True)):
        names = defaultdict(list)
        for name, curve in counts.items():
            names[tuple(traffic[column] / unit for traffic in curve.values())].append(name)
        for values, alike in names.items():
            sizes, flat = list(counts[alike[0]]), alike[0] in FLAT
            ax.plot(sizes, values, "o-", color=BLUE if flat else ORANGE, markersize=3)
            text, end = fill(", ".join(alike), 50 if flat else 25), (sizes[-1], values[-1])
            label = ax.annotate(text, end, (0, 3 if flat else -3), textcoords="offset points")
            label.set(ha="right" if flat else "left", va="bottom" if flat else "top", size=9)
        ax.set_xscale("log", base=2)
        ax.set_yscale("log", base=2)
        ax.xaxis.set_major_formatter("{x:g}")
        ax.yaxis.set_major_formatter("{x:g}")
        ax.set(xlabel="ranks", ylabel=("messages", "KiB")[column] + " that a rank sends")
        ax.grid(alpha=0.3)
    figure.savefig(file, metadata={"Date": None})


if __name__ == "__main__":
    main(Path(*sys.argv[1:2] or ["bench"]))
