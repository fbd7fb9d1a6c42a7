"""``python -m collectives bench``: how fast each pair of ranks exchanges.

``race`` is what ``make bench`` measures with, too.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from itertools import combinations
from statistics import median

import torch

from ..exchange import Exchange

_FEWEST, _MOST = 2, 1000  # calls in a turn


def race(
    exchange: Exchange,
    calls: Mapping[str, Callable[[], object]],
    *,
    rounds: int = 7,
    seconds: float = 0.05,
) -> dict[str, list[float]]:
    """Time calls that all ranks make together.

    They have their turns one after the other, round after round, since the speed of a machine
    changes by more than what is to be seen. So compare only times of the same round.

    Args:
        exchange: Over the ranks that make the calls. They all call this function.
        calls: What to time, by name.
        rounds: How many turns each call has.
        seconds: How long a turn should take, in which a call is made 2 to 1,000 times.

    Returns:
        The seconds that each call took in each round: the median, on the slowest rank.
    """

    def measure(call: Callable[[], object], count: int) -> float:
        call()  # pays for the rank that came last
        times = []
        for _ in range(count):
            begun = time.perf_counter()
            call()
            times.append(time.perf_counter() - begun)
        mine = torch.tensor([median(times)], dtype=torch.float64, device=exchange.device)
        return exchange.all_gather(mine, shapes="same").max().item()

    counts = {
        name: max(_FEWEST, min(_MOST, int(seconds / measure(call, 3))))
        for name, call in calls.items()
    }
    samples: dict[str, list[float]] = {name: [] for name in calls}
    names = list(calls)
    for _ in range(rounds):
        for name in names:
            samples[name].append(measure(calls[name], counts[name]))
        names.append(names.pop(0))  # each round begins with another one
    return samples


def measure_pairs(exchange: Exchange) -> None:
    """Print on rank 0 what each pair of ranks needs to exchange 4 bytes, and 16 MiB.

    One pair exchanges at a time, both ways at once. Every rank must call it.
    """
    say = sys.stdout.write if exchange.rank == 0 else len
    say("ranks      4 bytes  16 MiB each way\n")
    for pair in combinations(range(exchange.size), 2):
        count = 2**22 if exchange.rank in pair else 0
        blocks = {n: torch.zeros(min(n, count), device=exchange.device) for n in (1, 2**22)}

        def swap(block: torch.Tensor, pair: tuple[int, int] = pair) -> None:
            received = exchange.permute(block, [pair, pair[::-1]])
            received[:1].tolist()  # waits for an accelerator

        calls = {str(n): partial(swap, block) for n, block in blocks.items()}
        small, large = map(median, race(exchange, calls, rounds=3, seconds=0.01).values())
        say(f"{pair[0]:>3} {pair[1]:<3} {format_ranks(small):>9}  {2**24 / large / 1e9:.2f} GB/s\n")
    sys.stdout.flush()


def format_ranks(seconds: float) -> str:
    """Return a duration in a unit that suits it."""
    for unit, scale in (("s", 1.0), ("ms", 1e-3)):
        if seconds >= scale:
            return f"{seconds / scale:.3g} {unit}"
    return f"{seconds * 1e6:.0f} µs"
