"""Shuffles a dataset's indices without storing them.

``torch.randperm`` would store 800 MB on every rank for 100 million samples, although a
rank only needs its own share. A Feistel network computes any entry of a permutation directly. It
splits a number's bits into two halves, and repeatedly XORs each half with a random function of the
other. Every round can be undone, so no two numbers give the same result.

A checkpoint only stores a position in this order, so the order must never change. That's why we use
PCG64's raw output, which NumPy promises to keep the same in every version.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

type Indices = NDArray[np.int64]

_ROUNDS = 12  # With fewer, some orders of a tiny dataset are noticeably more likely than others.


class Permutation:
    """A pseudorandom permutation of ``range(length)``, determined by a seed and an epoch."""

    def __init__(self, length: int, seed: int, epoch: int) -> None:
        bits = (length - 1).bit_length()
        self._length = length
        self._low_bits = bits // 2
        high_bits = bits - self._low_bits
        generator = np.random.PCG64([seed % 2**64, epoch % 2**64])
        # Each row is one round's random function, as a lookup table.
        tables = generator.random_raw((_ROUNDS, 2**high_bits)).view(np.int64)
        self._low_tables = tables[0::2] % 2**self._low_bits
        self._high_tables = tables[1::2] % 2**high_bits

    def __getitem__(self, positions: Indices) -> Indices:
        indices = self._scramble(positions)
        # We permute up to the next power of two, so repeat until every index is within the dataset.
        outside = np.flatnonzero(indices >= self._length)
        while len(outside) > 0:
            indices[outside] = self._scramble(indices[outside])
            outside = outside[indices[outside] >= self._length]
        return indices

    def _scramble(self, numbers: Indices) -> Indices:
        high = numbers >> self._low_bits
        low = numbers & (2**self._low_bits - 1)
        for low_table, high_table in zip(self._low_tables, self._high_tables, strict=True):
            low ^= low_table.take(high)
            high ^= high_table.take(low)
        return high << self._low_bits | low  # type: ignore[no-any-return]
