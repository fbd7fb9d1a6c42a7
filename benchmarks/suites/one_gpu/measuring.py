"""Times a step, and turns errors into results so that the other measurements can go on."""

from __future__ import annotations

import gc
import time
import traceback
from collections.abc import Callable
from statistics import median

import torch

from ...harness import Cost, combine, cost_on_gpu, is_tiny
from .cases import Outcome, Problem, Step

OUT_OF_MEMORY = Problem("out of memory", is_failure=False)

_ROUNDS = 3


def measure(step: Step, *, warm_ups: int = 1, seconds: float = 0.3) -> Cost:
    """Return the median cost of a step, spending about ``seconds`` after the warm-up."""
    if is_tiny():
        return cost_on_gpu(step)
    for _ in range(warm_ups):
        step()

    first = cost_on_gpu(step)
    if first.time > seconds:
        return first
    count = int(seconds / _ROUNDS / first.time)
    costs = [first, *(cost_on_gpu(step) for _ in range(_ROUNDS - 1))]
    cost = combine(costs, median)
    if count < 2:
        return cost
    # In training, the host queues a step while the GPU is still running the previous one.
    times = [_time_back_to_back(step, count) for _ in range(_ROUNDS)]
    return cost._replace(time=median(times))


def _time_back_to_back(step: Step, count: int) -> float:
    start = time.perf_counter()
    for _ in range(count):
        step()
    torch.cuda.synchronize()
    return (time.perf_counter() - start) / count


def attempt(function: Callable[[], Cost], *, must_fit: bool = False) -> Outcome:
    """Return a measurement or its error. Running out of memory is only a failure if it must fit."""
    try:
        # A previous model may be kept alive by reference cycles, or have fragmented the memory.
        gc.collect()
        gc.freeze()  # Otherwise, every collection would scan all imported modules again.
        torch.cuda.empty_cache()
        return function()
    except Exception as error:  # noqa: BLE001 - The report shows the error.
        if isinstance(error, torch.OutOfMemoryError) and not must_fit:
            return OUT_OF_MEMORY
        return report_failure(error)


def report_failure(error: Exception) -> Problem:
    """Print an error's traceback, and return its first line for the report."""
    traceback.print_exception(error)
    first_line = str(error).strip().partition("\n")[0]
    return Problem(f"{type(error).__name__}: {first_line}", is_failure=True)
