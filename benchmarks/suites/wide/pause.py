"""Finds the slowest of many shifts with new shapes, once the library's cache of calls is full."""

from __future__ import annotations

import time
from collections.abc import Iterable

from collectives import Exchange

from ...baselines import plain
from ...harness import is_tiny
from .job import Side, new_shape, random_view

TITLE = "longest pause"
RANKS = 2  # With more ranks than cores, we'd be measuring the scheduler.
STEPS = 4000  # More calls than the cache can store.


def longest_calls(ring: Exchange) -> tuple[float, float]:
    """Return the duration of our slowest shift and the rival's, in seconds."""
    steps = 10 if is_tiny() else STEPS
    _longest_call(ring.shift, range(steps))  # Fill the cache.
    new_steps = range(steps, 2 * steps)
    return _longest_call(ring.shift, new_steps), _longest_call(plain.shift, new_steps)


def _longest_call(shift: Side, steps: Iterable[int]) -> float:
    longest = 0.0
    for step in steps:
        x = random_view(new_shape(step, rows=1, columns=1))
        start = time.perf_counter()
        _ = shift(x)
        longest = max(longest, time.perf_counter() - start)
    return longest
