"""Computes neighbors on a ring or mesh, so that the reference doesn't depend on the library."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple


class Grid(NamedTuple):
    """A ring or mesh, and the axis that an operation runs along."""

    shape: tuple[int, ...]
    periodic: tuple[bool, ...]
    axis: int = 0

    @property
    def ranks(self) -> range:
        return range(math.prod(self.shape))

    @property
    def length(self) -> int:
        return self.shape[self.axis]

    @property
    def wraps(self) -> bool:
        return self.periodic[self.axis]

    @property
    def _stride(self) -> int:
        return math.prod(self.shape[self.axis + 1 :])

    def along(self, axis: int) -> Grid:
        return self._replace(axis=axis)

    def position(self, rank: int) -> int:
        return rank // self._stride % self.length

    def line[T](self, by_rank: Sequence[T], rank: int) -> list[T]:
        """Return the items for the ranks in the same line as ``rank`` along this axis."""
        first = rank - self.position(rank) * self._stride
        return [by_rank[first + position * self._stride] for position in range(self.length)]

    def source(self, rank: int, offset: int) -> int | None:
        """Return the rank ``offset`` positions before ``rank``.

        Returns ``None`` if that position is past the boundary of a non-periodic axis.
        """
        position = self.position(rank) - offset
        if not self.wraps and position not in range(self.length):
            return None
        return self.line(self.ranks, rank)[position % self.length]

    def __str__(self) -> str:
        if len(self.shape) == 1:
            return "a closed ring" if self.wraps else "an open ring"
        return f"axis {self.axis} of a mesh {self.shape} with periodic={self.periodic}"
