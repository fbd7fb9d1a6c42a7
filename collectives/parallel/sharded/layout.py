"""Describes which rank owns which rows of a tensor.

A *row* is one index of a sharded dimension, and a *run* is a range of rows with the same owner. A
rank stores its rows in their global order. Every rank knows the whole layout, so nothing here
communicates. Runs are kept in arrays because flattening a tensor can create many of them.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, cast

import numpy as np
from numpy.typing import ArrayLike, NDArray

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from ...exchange import Exchange
    from ...topology.group import Group

Integers = NDArray[np.int64]


class Split:
    """Assigns the rows of one dimension to the ranks of a group.

    Attributes:
        owners: For each run, the position of its owner in ``group``. Adjacent runs differ in it.
        bounds: The first row of each run, followed by ``size``.
        counts: The number of rows of each position. ``count`` is that of this rank.
        origin: The split that this one is a slice of, if any. The backward of the slice uses it.
    """

    def __init__(
        self, group: Group, owners: ArrayLike, lengths: ArrayLike, origin: Split | None = None
    ) -> None:
        sizes = np.asarray(lengths, np.int64)
        positions, ends = np.asarray(owners, np.int64)[sizes > 0], sizes.cumsum()[sizes > 0]
        ends_run = np.diff(positions, append=-1) != 0
        self.group, self.origin = group, origin
        self.owners: Integers = positions[ends_run]
        self.bounds: Integers = np.concatenate([np.zeros(1, np.int64), ends[ends_run]])
        self.lengths: Integers = np.diff(self.bounds)
        self.size = int(self.bounds[-1])
        self.counts = [int(n) for n in np.bincount(self.owners, self.lengths, len(group.ranks))]
        self.count = self.counts[group.position]

    @staticmethod
    @lru_cache(maxsize=1024)
    def even(group: Group, size: int, zigzag: bool = False) -> Split:
        """Divide ``size`` rows evenly, into one run per rank or as ``collectives.nn.zigzag``."""
        n = len(group.ranks)
        if zigzag:
            lengths = [size // (2 * n) + (chunk < size % (2 * n)) for chunk in range(2 * n)]
            return Split(group, [*range(n), *reversed(range(n))], lengths)
        return Split(group, range(n), np.diff([size * i // n for i in range(n + 1)]))

    def __eq__(self, other: object) -> bool:
        return self is other or (
            isinstance(other, Split)
            and (self.group, self.counts) == (other.group, other.counts)
            and np.array_equal(self.owners, other.owners)
            and np.array_equal(self.bounds, other.bounds)
        )

    def __hash__(self) -> int:
        return hash((self.group, self.size))

    @property
    def is_local(self) -> NDArray[np.bool_]:
        """Whether this rank owns each run."""
        return cast("NDArray[np.bool_]", self.owners == self.group.position)

    def ranges(self, position: int) -> list[range]:
        """Return the runs of one position in the group."""
        runs = np.flatnonzero(self.owners == position)
        return [range(self.bounds[run], self.bounds[run + 1]) for run in runs]

    def count_before(self, row: int) -> int:
        """Return how many of this rank's rows precede a global row."""
        return int(np.diff(self.bounds.clip(max=row))[self.is_local].sum())

    def sliced(self, rows: range) -> Split:
        """Return the split of the selected ``rows``, whose step must be positive."""
        bounds = -((rows.start - self.bounds) // rows.step)
        return Split(self.group, self.owners, np.diff(bounds.clip(0, len(rows))), origin=self)

    def tiled(self, repeats: int, row_size: int = 1) -> Split:
        """Return the split after expanding each row to ``row_size`` and repeating the whole."""
        owners, lengths = np.tile(self.owners, repeats), np.tile(self.lengths * row_size, repeats)
        return Split(self.group, owners, lengths)

    def factors(self) -> list[Split]:
        """Return one split per mesh axis. A rank owns the rows that it owns in all of them."""
        if len(self.group.axes) == 1:
            return [self]
        coordinates = np.unravel_index(self.owners, self.group.shape)
        pairs = zip(self.group.axes, coordinates, strict=True)
        return [Split(self.group.along([axis]), owners, self.lengths) for axis, owners in pairs]


def overlay(splits: Sequence[Split]) -> tuple[Integers, list[Integers]]:
    """Return the lengths of the runs that equally long splits have in common, and their owners."""
    bounds = np.unique(np.concatenate([split.bounds for split in splits]))
    owners = [s.owners[np.searchsorted(s.bounds, bounds[:-1], side="right") - 1] for s in splits]
    return np.diff(bounds), owners


def merge(factors: Sequence[Split]) -> Split:
    """Invert :meth:`Split.factors`, for a view that merges sharded dimensions into one."""
    if len(factors) == 1:
        return factors[0]
    factors = sorted(factors, key=lambda split: split.group.axes)
    group = factors[0].group.along(split.group.axes[0] for split in factors)
    lengths, coordinates = overlay(factors)
    return Split(group, np.ravel_multi_index(coordinates, group.shape), lengths)


def concatenate(splits: Sequence[Split]) -> Split:
    """Return the split of a concatenation. All splits must have the same group."""
    owners, lengths = [split.owners for split in splits], [split.lengths for split in splits]
    return Split(splits[0].group, np.concatenate(owners), np.concatenate(lengths))


@dataclass(frozen=True)
class Layout:
    """Maps the sharded dimensions to their splits. Dimensions are negative, as in broadcasting.

    Each mesh axis belongs to at most one split. Along the other axes, the tensor is replicated.
    """

    exchange: Exchange
    splits: Mapping[int, Split]

    @property
    def axes(self) -> tuple[int, ...]:
        """The mesh axes along which the ranks hold different rows."""
        return tuple(sorted(axis for split in self.splits.values() for axis in split.group.axes))

    def only(self, dims: Collection[int]) -> Layout:
        """Return the layout in which only ``dims`` remain sharded."""
        return Layout(self.exchange, {d: split for d, split in self.splits.items() if d in dims})

    def without(self, dims: Collection[int]) -> Layout:
        """Return the layout in which ``dims`` are no longer sharded."""
        return self.only([dim for dim in self.splits if dim not in dims])

    def moved(self, new_dims: Mapping[int, int]) -> Layout:
        """Renumber the sharded dimensions, dropping those that are not in ``new_dims``."""
        splits = {new_dims[dim]: split for dim, split in self.splits.items() if dim in new_dims}
        return Layout(self.exchange, splits)

    def squeezed(self, dims: Collection[int]) -> Layout:
        """Return the layout after ``dims`` have been removed from the tensor."""
        kept = [dim for dim in self.splits if dim not in dims]
        return self.moved({dim: dim + sum(other > dim for other in dims) for dim in kept})

    def replaced(self, splits: Mapping[int, Split]) -> Layout:
        """Return the layout with other splits for some dimensions."""
        return Layout(self.exchange, {**self.splits, **splits})

    def extended(self, other: Layout) -> Layout:
        """Add those splits of ``other`` whose dimension and mesh axes are still unused."""
        if other is self or other.exchange is not self.exchange:
            return self
        unused = {
            dim: split
            for dim, split in other.splits.items()
            if dim not in self.splits and set(self.axes).isdisjoint(split.group.axes)
        }
        return self.replaced(unused) if unused else self

    def matching(self, shape: Sequence[int]) -> Layout:
        """Keep the splits of the dimensions that have the same size in ``shape``."""
        dims = [d for d, s in self.splits.items() if len(shape) >= -d and shape[d] == s.size]
        return self if len(dims) == len(self.splits) else self.only(dims)

    def local_shape(self, shape: Sequence[int]) -> list[int]:
        """Return the shape of this rank's shard of a tensor."""
        sizes = {dim: split.count for dim, split in self.splits.items()}
        return [sizes.get(dim, size) for dim, size in enumerate(shape, -len(shape))]

    def global_shape(self, shape: Sequence[int]) -> list[int]:
        """Return the shape of the tensor that a shard belongs to."""
        sizes = {dim: split.size for dim, split in self.splits.items()}
        return [sizes.get(dim, size) for dim, size in enumerate(shape, -len(shape))]

    def has_empty_shards(self) -> bool:
        """Return whether any rank has no rows."""
        return any(0 in split.counts for split in self.splits.values())
