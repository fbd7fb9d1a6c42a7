"""Verifies in the rounds of ``dissemination.py`` that all pairs of an ``all_to_all`` agree.

Each pair of ranks has a pseudorandom weight. The sender adds the weighted number of rows that it
sends, and the receiver subtracts the weighted number that it expects. If any pair disagrees, the
total over all ranks is zero only by a chance of about 2**-60.

A rank has heard from a *window* of consecutive ranks, which triples in each round. The last window
may wrap around and hold some ranks twice, which would spoil the total. A rank therefore also keeps
the sum over the first ranks of its window, the *head*, which ends up with each rank exactly once.
A new head consists of zero, one or two full windows, and the head of the next window. These are
the lengths for 16 ranks::

    rounds   0   1   2   3
    window   1   3   9   27
    head     1   1   7   16     7 = 3 + 3 + 1, and 16 = 9 + 7

Source: Freivalds 1977, "Probabilistic machines can use less running time".
"""

from __future__ import annotations

from functools import lru_cache
from operator import mul
from typing import TYPE_CHECKING

from .description import digest

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from .plan import Plan

PRIME = 2**61 - 1
CHECKSUM_BITS = 122  # The two sums travel as one number, window * PRIME + head.


class Checksum:
    """Computes the sums of the rank at ``position`` among the ``ranks`` of an ``all_to_all``.

    Attributes:
        initial_sums: The sums before the first round, when the window holds only this rank.
    """

    def __init__(self, plan: Plan, ranks: Sequence[int], position: int) -> None:
        self._ranks = ranks
        self._position = position
        # The weight of a pair is a product, so that n ranks need only 2 * n digests.
        senders = _weights(len(ranks), "sender")
        receivers = _weights(len(ranks), "receiver")
        total = 0
        for send, receive in zip(plan.sends, plan.receives, strict=True):
            sent = senders[position] * sum(map(mul, receivers, send.splits))
            expected = receivers[position] * sum(map(mul, senders, receive.splits))
            total += digest(send.leaf) * (sent - expected)
        self.initial_sums = _pack(window=total, head=total)

    def combine(self, round_index: int, local: int, received: Mapping[int, int]) -> int:
        """Return the sums after a round, given this rank's sums and the sums of each peer."""
        size = len(self._ranks)
        width = 3**round_index
        before = self._ranks[self._position - width]
        after = self._ranks[(self._position + width) % size]
        adjacent = [received[before], local, received[after]]
        windows = [sums // PRIME for sums in adjacent]
        num_full = (size - 1) // width % 3  # A digit of size - 1 in base 3.
        head = sum(windows[:num_full]) + head_sum(adjacent[num_full])
        return _pack(window=sum(windows), head=head)


def head_sum(sums: int) -> int:
    """Return the sum over the head. After the last round, this is the total over all ranks."""
    return sums % PRIME


def _pack(*, window: int, head: int) -> int:
    return (window % PRIME) * PRIME + head % PRIME


@lru_cache
def _weights(size: int, role: str) -> list[int]:
    return [digest((role, position)) for position in range(size)]
