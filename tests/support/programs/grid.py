"""The neighbors of a rank on a ring or a mesh. The reference must not ask the library for them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class Grid(NamedTuple):
    """A ring or a mesh, and the axis along which an operation runs."""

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

    def line(self, by_rank: Sequence[T], rank: int) -> list[T]:
        """Return the items of the ranks that share the axis with ``rank``."""
        first = rank - self.position(rank) * self._stride
        return [by_rank[first + position * self._stride] for position in range(self.length)]

    def source(self, rank: int, offset: int) -> int | None:
        """Return the rank ``offset`` positions before ``rank``, or ``None`` beyond an open end."""
        position = self.position(rank) - offset
        if not self.wraps and position not in range(self.length):
            return None
        return self.line(self.ranks, rank)[position % self.length]

    def __str__(self) -> str:
        if len(self.shape) == 1:
            return "a closed ring" if self.wraps else "an open ring"
        return f"axis {self.axis} of a mesh {self.shape} with periodic={self.periodic}"
