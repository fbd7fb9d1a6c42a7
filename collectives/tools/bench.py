"""``python -m collectives bench``: measure latency and bandwidth between each pair of ranks."""

from __future__ import annotations

import io
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from itertools import combinations
from statistics import median

import torch

from ..exchange import Exchange

_MIN_CALLS, _MAX_CALLS = 2, 1000  # Bounds on the number of calls per measurement.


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

    def measure(call: Callable[[], object], count: int) -> float:
        call()  # An untimed call absorbs the skew between ranks.
        times = []
        for _ in range(count):
            start = time.perf_counter()
            call()
            times.append(time.perf_counter() - start)
        local = torch.tensor([median(times)], dtype=torch.float64, device=exchange.device)
        return exchange.all_gather(local, shapes="same").max().item()

    counts = {
        name: max(_MIN_CALLS, min(_MAX_CALLS, int(seconds / measure(call, 3))))
        for name, call in calls.items()
    }
    samples: dict[str, list[float]] = {name: [] for name in calls}
    names = list(calls)
    for _ in range(rounds):
        for name in names:
            samples[name].append(measure(calls[name], counts[name]))
        names.append(names.pop(0))  # Rotate the order to avoid bias.
    return samples


def measure_pairs(exchange: Exchange) -> None:
    """Print the 4-byte latency and 16 MiB bandwidth of each pair of ranks on rank 0.

    Pairs are measured one at a time, sending in both directions. Every rank must call this.
    """
    output = sys.stdout if exchange.rank == 0 else io.StringIO()
    output.write("ranks      4 bytes  16 MiB each way\n")
    for pair in combinations(range(exchange.size), 2):
        count = 2**22 if exchange.rank in pair else 0
        blocks = {n: torch.zeros(min(n, count), device=exchange.device) for n in (1, 2**22)}

        def swap(block: torch.Tensor, pair: tuple[int, int] = pair) -> None:
            received = exchange.permute(block, [pair, pair[::-1]])
            received[:1].tolist()  # Synchronize with the device.

        calls = {str(n): partial(swap, block) for n, block in blocks.items()}
        small, large = map(median, race(exchange, calls, rounds=3, seconds=0.01).values())
        bandwidth = f"{2**24 / large / 1e9:.2f} GB/s"
        output.write(f"{pair[0]:>3} {pair[1]:<3} {format_duration(small):>9}  {bandwidth}\n")
    output.flush()


def format_duration(seconds: float) -> str:
    """Format a duration in seconds, milliseconds or microseconds."""
    for unit, scale in (("s", 1.0), ("ms", 1e-3)):
        if seconds >= scale:
            return f"{seconds / scale:.3g} {unit}"
    return f"{seconds * 1e6:.0f} µs"
