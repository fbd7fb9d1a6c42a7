"""Helpers shared by the benchmarks: launching ranks, formatting tables and saving plots."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, TypeVar

import torch
import torch.distributed as dist
from torch.multiprocessing.spawn import spawn

if TYPE_CHECKING:
    from matplotlib.figure import Figure

T = TypeVar("T")
Times = dict[str, list[float]]  # Seconds per call, by implementation and round.
DOCS = Path(__file__).parents[1] / "docs"
BLUE, ORANGE = "#1c6fd1", "#d9560b"


class NotMeasuredError(Exception):
    """This machine cannot run a benchmark, so its table stays as it is."""


def run_ranks(world_size: int, function: Callable[..., T], *args: object) -> list[T]:
    """Run ``function(*args)`` on each rank of a gloo group and return the results by rank.

    Every rank is a new single-threaded process, so ``function`` must be defined at module level.
    """
    os.environ["OMP_NUM_THREADS"] = "1"
    with TemporaryDirectory() as name:
        folder = Path(name)
        spawn(_run_rank, (world_size, folder, function, args), world_size)
        return [pickle.loads((folder / str(rank)).read_bytes()) for rank in range(world_size)]


def _run_rank(
    rank: int,
    world_size: int,
    folder: Path,
    function: Callable[..., object],
    args: Sequence[object],
) -> None:
    torch.set_num_threads(1)
    store = (folder / "store").as_uri()
    dist.init_process_group("gloo", store, timedelta(minutes=10), world_size, rank)
    (folder / str(rank)).write_bytes(pickle.dumps(function(*args)))
    dist.monitored_barrier()  # Unlike barrier(), it leaves no worker thread running at exit.
    dist.destroy_process_group()


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table with aligned columns."""
    lines = [header, ["---"] * len(header), *rows]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)


def format_ratio(times: Sequence[float], baseline: Sequence[float]) -> str:
    """Return the median and range of ``times / baseline``, paired by round."""
    ratios = [time / base for time, base in zip(times, baseline, strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def save_plot(figure: Figure, name: str) -> None:
    """Save a figure in docs/images. The same data always gives the same file."""
    from matplotlib import rc_context  # Imported here because the ranks do not need it.

    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.3)
    with rc_context({"svg.hashsalt": ""}):
        figure.savefig(DOCS / "images" / name, metadata={"Date": None})
