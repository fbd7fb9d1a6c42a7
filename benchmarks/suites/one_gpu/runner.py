"""Runs the cases in a child process, and replaces that process if a case breaks it."""

from __future__ import annotations

import multiprocessing
import time
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing

import torch

from collectives.errors import KernelWarning

from ...harness import PartlyFailedError, format_table
from . import attention, cnns, gradient_cache, llama, losses, masks
from .cases import Case, Comparison, Part
from .measuring import report_failure
from .table import HEADER, format_row, list_failures

# The parts that need torch.compile are last, since their duration is the hardest to predict.
PARTS: dict[str, Callable[[], Part]] = {
    "attention": attention.part,
    "llama": llama.part,
    "cnns": cnns.part,
    "gradient_cache": gradient_cache.part,
    "masks": masks.part,
    "losses": losses.part,
}

_INTRODUCTION = (
    "Each row times one rank's forward and backward passes in bfloat16. The rank receives whatever"
    ' it sent, so **communication is free.** "Unsplit / ranks" is the time of the entire job on one'
    " GPU, divided by the number of ranks. Each ratio is our time divided by the time next to it,"
    " so lower is better. The last two columns show our figure, followed by the fastest rival's."
    " Memory is what the step adds to the inputs and weights."
)


def _prepare_child() -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)


def measure_case(case: Case) -> Comparison:
    """Measure a case in this process. A kernel that fails its self-check is an error."""
    with warnings.catch_warnings(action="error", category=KernelWarning):
        return case.measure()


def _synchronize() -> None:
    torch.cuda.synchronize()


class _Child:
    """A process that's shared by the cases, because importing and compiling take a long time."""

    def __init__(self) -> None:
        self._pool = self._start()

    @staticmethod
    def _start() -> ProcessPoolExecutor:
        context = multiprocessing.get_context("spawn")
        return ProcessPoolExecutor(1, mp_context=context, initializer=_prepare_child)

    def measure(self, case: Case) -> Comparison:
        try:
            comparison = self._pool.submit(measure_case, case).result()
        except Exception as error:  # noqa: BLE001 - The report shows the error.
            comparison = Comparison(report_failure(error), unsplit={}, rivals={})
        if not self._is_usable():
            self.close()
            self._pool = self._start()
        return comparison

    def _is_usable(self) -> bool:
        """Detect a crash, or a CUDA error that would make all later calls fail."""
        try:
            self._pool.submit(_synchronize).result()
        except RuntimeError:
            return False
        return True

    def close(self) -> None:
        self._pool.shutdown()


def report(parts: Sequence[str] = ()) -> str:
    """Run the parts (all by default), print each row when it's ready, and return the tables.

    Raises:
        PartlyFailedError: A measurement failed. The error holds the tables.
    """
    start = time.monotonic()
    paragraphs = [_INTRODUCTION]
    failures = []
    print(" | ".join(HEADER), flush=True)
    with closing(_Child()) as child:
        for name in parts or PARTS:
            part = PARTS[name]()
            rows = []
            for case in part.cases:
                comparison = child.measure(case)
                row = format_row(case, comparison)
                print(f"[{time.monotonic() - start:3.0f} s] {name}: {' | '.join(row)}", flush=True)
                rows.append(row)
                failures += list_failures(case, comparison)
            paragraphs += [part.description, format_table(HEADER, rows)]

    if not failures:
        return "\n\n".join(paragraphs)
    paragraphs.append(
        "**These measurements failed.** A `KernelWarning` is only raised once, so any rows after it"
        " may have used a slower kernel."
    )
    paragraphs.append("\n".join(failures))
    raise PartlyFailedError("\n\n".join(paragraphs))
