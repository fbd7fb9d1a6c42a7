"""Times distributed functions against each other."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

import torch

from collectives import Exchange

# Bounds on the number of calls per measurement.
_MIN_CALLS = 2
_MAX_CALLS = 1000


def race(
    exchange: Exchange,
    calls: Mapping[str, Callable[[], object]],
    *,
    rounds: int = 7,
    seconds: float = 0.05,
) -> dict[str, list[float]]:
    """Time several distributed functions in interleaved rounds. Every rank must call this.

    Machine speed often drifts by more than the differences being measured, so only compare times
    from the same round.

    Args:
        exchange: An Exchange over the participating ranks.
        calls: The functions to time, by name.
        rounds: The number of measurements per function.
        seconds: The target duration of each measurement. A measurement always makes between 2 and
            1,000 calls.

    Returns:
        For each function and round, the mean seconds per call on the slowest rank.
    """
    counts = {}
    for name, call in calls.items():
        estimate = _time_call(exchange, call, count=3)
        count = int(seconds / estimate)
        counts[name] = max(_MIN_CALLS, min(_MAX_CALLS, count))
    samples: dict[str, list[float]] = {name: [] for name in calls}
    names = list(calls)
    for _ in range(rounds):
        for name in names:
            duration = _time_call(exchange, calls[name], counts[name])
            samples[name].append(duration)
        names.append(names.pop(0))  # Rotate the order to avoid bias.
    return samples


def _time_call(exchange: Exchange, call: Callable[[], object], count: int) -> float:
    """Return the slowest rank's mean time over ``count`` calls, in seconds.

    We use the mean because a median would hide occasional costs, such as garbage collection.
    """
    call()  # An untimed call absorbs the skew between ranks.
    start = time.perf_counter()
    for _ in range(count):
        call()
    seconds = (time.perf_counter() - start) / count
    own_time = torch.tensor(seconds, dtype=torch.float64, device=exchange.device)
    return exchange.all_reduce(own_time, "max").item()


def format_duration(seconds: float) -> str:
    """Format a duration in seconds, milliseconds or microseconds."""
    if seconds >= 1:
        return f"{seconds:.3g} s"
    if seconds >= 1e-3:
        return f"{seconds / 1e-3:.3g} ms"
    return f"{seconds * 1e6:.0f} µs"
