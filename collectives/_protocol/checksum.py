"""Checks that every sender and receiver in an ``all_to_all`` agree on their chunk sizes.

The check piggybacks on the rounds from ``dissemination.py``. Each pair of ranks gets a pseudorandom
weight. The sender adds the number of rows it sends times that weight, and the receiver subtracts
the number it expects times the same weight. If every pair agrees, the total across all ranks is
zero. If any pair disagrees, the chance of still getting zero is about 2**-60.

At any point, a rank has the sum over a *window* of consecutive ranks, which triples in size every
round. The final window may wrap around and include some ranks twice, which would give the wrong
total. To avoid that, each rank also tracks the sum over a prefix of its window, called the *head*.
The final head includes every rank exactly once.

In each round, the new head is made of zero, one or two full windows plus the head of the following
window. For example, these are the lengths with 16 ranks::

    rounds   0   1   2   3
    window   1   3   9   27
    head     1   1   7   16     7 = 3 + 3 + 1, and 16 = 9 + 7

Source: Freivalds 1977, "Probabilistic machines can use less running time".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from operator import mul

from .description import digest
from .plan import Plan

PRIME = 2**61 - 1
CHECKSUM_BITS = 122  # Both sums are packed into one number: window * PRIME + head.


class Checksum:
    """Computes one rank's checksum for an ``all_to_all``, given its ``position`` in ``ranks``.

    Attributes:
        initial_sums: The sums before the first round, when the window contains only this rank.
    """

    def __init__(self, plan: Plan, ranks: Sequence[int], position: int) -> None:
        self._ranks = ranks
        self._position = position
        # A pair's weight is the product of a sender weight and a receiver weight, so we only need
        # 2 * n hashes for n ranks.
        senders = _weights(len(ranks), "sender")
        receivers = _weights(len(ranks), "receiver")
        total = 0
        for send, receive in zip(plan.sends, plan.receives, strict=True):
            sent = senders[position] * sum(map(mul, receivers, send.splits))
            expected = receivers[position] * sum(map(mul, senders, receive.splits))
            total += digest(send.leaf) * (sent - expected)
        self.initial_sums = _pack(window=total, head=total)

    def combine(self, round_index: int, local: int, received: Mapping[int, int]) -> int:
        """Combine this rank's sums with the ones its peers sent in a round."""
        size = len(self._ranks)
        width = 3**round_index
        before = self._ranks[self._position - width]
        after = self._ranks[(self._position + width) % size]
        adjacent = [received[before], local, received[after]]
        windows = [sums // PRIME for sums in adjacent]
        num_full = (size - 1) // width % 3  # The base-3 digit of size - 1 for this round.
        head = sum(windows[:num_full]) + head_sum(adjacent[num_full])
        return _pack(window=sum(windows), head=head)


def head_sum(sums: int) -> int:
    """Extract the sum over the head (see the module docstring) from a packed pair of sums.

    After the last round, this is the total across all ranks.
    """
    return sums % PRIME


def _pack(*, window: int, head: int) -> int:
    return (window % PRIME) * PRIME + head % PRIME


@lru_cache
def _weights(size: int, role: str) -> list[int]:
    return [digest((role, position)) for position in range(size)]
