"""``python -m collectives bench``: measure latency and bandwidth between each pair of ranks."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from functools import partial
from itertools import combinations
from statistics import median

import torch
from torch import Tensor

from ..exchange import Exchange

# These bound the number of calls per measurement.
_MIN_CALLS = 2
_MAX_CALLS = 1000
_LARGE_COUNT = 2**22  # So many float32 elements take 16 MiB.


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
        seconds: The target duration of one measurement, which makes 2 to 1,000 calls.

    Returns:
        For each function and round, the median seconds per call on the slowest rank.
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
    """Return the median seconds of ``count`` calls on the slowest rank."""
    call()  # An untimed call absorbs the skew between ranks.
    times = []
    for _ in range(count):
        start = time.perf_counter()
        call()
        times.append(time.perf_counter() - start)
    own_median = torch.tensor([median(times)], dtype=torch.float64, device=exchange.device)
    medians = exchange.all_gather(own_median, shapes="same")
    return medians.max().item()


def measure_pairs(exchange: Exchange) -> None:
    """Print the 4-byte latency and 16 MiB bandwidth of each pair of ranks on rank 0.

    Pairs are measured one at a time, sending in both directions. Every rank must call this.
    """
    _print_on_rank_zero(exchange, "ranks      4 bytes  16 MiB each way")
    for first, second in combinations(range(exchange.size), 2):
        small_seconds, large_seconds = _measure_pair(exchange, first, second)
        latency = format_duration(small_seconds)
        bandwidth = format_bandwidth(4 * _LARGE_COUNT, large_seconds)
        _print_on_rank_zero(exchange, f"{first:>3} {second:<3} {latency:>9}  {bandwidth}")


def _measure_pair(exchange: Exchange, first: int, second: int) -> tuple[float, float]:
    """Return the seconds that two ranks take to swap a small tensor, and to swap a large one."""
    pairs = [(first, second), (second, first)]

    def swap(block: Tensor) -> None:
        received = exchange.permute(block, pairs)
        received[:1].tolist()  # Synchronize with the device.

    calls = {}
    takes_part = exchange.rank in (first, second)
    for name, count in (("small", 1), ("large", _LARGE_COUNT)):
        block = torch.zeros(count if takes_part else 0, device=exchange.device)
        calls[name] = partial(swap, block)
    samples = race(exchange, calls, rounds=3, seconds=0.01)
    return median(samples["small"]), median(samples["large"])


def _print_on_rank_zero(exchange: Exchange, line: str) -> None:
    if exchange.rank == 0:
        print(line, flush=True)  # noqa: T201


def format_bandwidth(nbytes: int, seconds: float) -> str:
    """Format the speed of a transfer in gigabytes per second."""
    bytes_per_second = nbytes / seconds
    return f"{bytes_per_second / 1e9:.2f} GB/s"


def format_duration(seconds: float) -> str:
    """Format a duration in seconds, milliseconds or microseconds."""
    if seconds >= 1:
        return f"{seconds:.3g} s"
    if seconds >= 1e-3:
        return f"{seconds / 1e-3:.3g} ms"
    return f"{seconds * 1e6:.0f} µs"
