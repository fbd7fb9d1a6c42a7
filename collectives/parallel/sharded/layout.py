"""Describes which rank owns which rows of a tensor.

A *row* is one index of a sharded dimension, and a *run* is a range of rows with the same owner. A
:class:`Split` lists the runs of one dimension, and a :class:`Layout` has a split for each sharded
dimension. Every rank knows the whole layout, so nothing here communicates.

Take 10 rows on 2 ranks, in zigzag order::

    row      0 1 2   3 4 5 6 7   8 9
    owner    0 0 0   1 1 1 1 1   0 0

These are three runs. A rank stores its rows in their global order, so rank 0 holds the rows 0, 1,
2, 8 and 9, at the local indices 0 to 4.

>>> from collectives.topology._group import group_along
>>> group = group_along(Ring(2), rank=0, axes=["ring"])
>>> split = Split.even(group, 10, zigzag=True)
>>> split
Split(owners=[0, 1, 0], lengths=[3, 5, 2])
>>> split.bounds.tolist(), split.counts
([0, 3, 8, 10], [5, 5])

Most views and rearrangements move no rows. They only compute another split. The slice ``x[2:9]``
keeps one row of the first run and one of the last:

>>> split.sliced(range(2, 9))
Split(owners=[0, 1, 0], lengths=[1, 5, 1])

If ``x`` has the shape ``(2, 10, 4)``, then ``x.flatten()`` turns each row into 4 elements, and
repeats the pattern for both samples. Adjacent runs with the same owner become one:

>>> split.tiled(repeats=2, row_size=4)
Split(owners=[0, 1, 0, 1, 0], lengths=[12, 20, 20, 20, 8])

Flattening an image creates runs for each of its lines, so runs are kept in arrays.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import ArrayLike, NDArray

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from ... import Exchange
    from .._core import Group

Integers = NDArray[np.int64]


class Split:
    """Assigns the rows of one dimension to the ranks of a group.

    Empty runs are dropped and adjacent runs of one owner are joined, so two splits that assign all
    rows alike are equal.

    Args:
        group: The ranks that share the dimension. An *owner* is a position in this group.
        owners: The owner of each run.
        lengths: The number of rows of each run.
        origin: The split that this one is a slice of, if any. The backward of the slice uses it.

    Attributes:
        bounds: The first row of each run, followed by ``size``.
        size: The number of rows of all ranks together.
        counts: The number of rows of each owner.
        count: The number of rows of this rank.
    """

    def __init__(
        self, group: Group, owners: ArrayLike, lengths: ArrayLike, origin: Split | None = None
    ) -> None:
        given_lengths = np.asarray(lengths, np.int64)
        has_rows = given_lengths > 0
        run_owners = np.asarray(owners, np.int64)[has_rows]
        run_ends = given_lengths.cumsum()[has_rows]
        # No rank has the position -1, so the last run is always followed by another owner.
        owner_changes = np.diff(run_owners, append=-1) != 0

        # Of adjacent runs with the same owner, only the last is kept. It then spans all of them.
        joined_ends = run_ends[owner_changes]
        first_start = np.zeros(1, np.int64)

        self.group = group
        self.origin = origin
        self.owners: Integers = run_owners[owner_changes]
        self.bounds: Integers = np.concatenate([first_start, joined_ends])
        self.lengths: Integers = np.diff(self.bounds)
        self.size = int(self.bounds[-1])
        rank_count = len(group.ranks)
        counts = np.bincount(self.owners, weights=self.lengths, minlength=rank_count)
        self.counts: list[int] = counts.astype(np.int64).tolist()
        self.count = self.counts[group.position]

    @staticmethod
    def consecutive(group: Group, counts: ArrayLike) -> Split:
        """Give each rank one run, in the order of the ranks."""
        positions = range(len(group.ranks))
        return Split(group, owners=positions, lengths=counts)

    @staticmethod
    def even(group: Group, size: int, *, zigzag: bool = False) -> Split:
        """Divide ``size`` rows evenly, into one run per rank or as ``collectives.nn.zigzag``."""
        # However the call is spelled, it gets the same object, which makes comparisons free.
        return Split._even(group, size, zigzag=zigzag)

    @staticmethod
    @lru_cache(maxsize=1024)
    def _even(group: Group, size: int, *, zigzag: bool) -> Split:
        rank_count = len(group.ranks)
        if not zigzag:
            # 10 rows on 3 ranks have the bounds 0, 3, 6 and 10.
            bounds = np.arange(rank_count + 1) * size // rank_count
            counts = np.diff(bounds)
            return Split.consecutive(group, counts)

        # 10 rows on 2 ranks have the owners 0, 1, 1, 0 and the lengths 3, 3, 2, 2.
        positions = range(rank_count)
        owners = [*positions, *reversed(positions)]
        run_count = len(owners)
        length, remainder = divmod(size, run_count)
        lengths = np.full(run_count, length)
        lengths[:remainder] += 1
        return Split(group, owners, lengths)

    def __eq__(self, other: object) -> bool:
        if self is other:
            return True
        return (
            isinstance(other, Split)
            and self.group == other.group
            and self.counts == other.counts  # This is cheap, and tells most splits apart.
            and np.array_equal(self.owners, other.owners)
            and np.array_equal(self.bounds, other.bounds)
        )

    def __hash__(self) -> int:
        return hash((self.group, self.size))

    def __repr__(self) -> str:
        owners = self.owners.tolist()
        lengths = self.lengths.tolist()
        return f"Split(owners={owners}, lengths={lengths})"

    @property
    def starts(self) -> Integers:
        """The first row of each run."""
        return self.bounds[:-1]

    @property
    def is_local(self) -> NDArray[np.bool_]:
        """Whether this rank owns each run."""
        is_local: NDArray[np.bool_] = self.owners == self.group.position
        return is_local

    def ranges(self, position: int) -> list[range]:
        """Return the runs of one owner."""
        runs = np.flatnonzero(self.owners == position)
        ranges = []
        for run in runs:
            start = self.bounds[run]
            stop = self.bounds[run + 1]
            ranges.append(range(start, stop))
        return ranges

    def count_before(self, row: int) -> int:
        """Return how many of this rank's rows precede a global row."""
        bounds_before = self.bounds.clip(max=row)
        lengths_before = np.diff(bounds_before)
        own_lengths = lengths_before[self.is_local]
        return int(own_lengths.sum())

    def sliced(self, rows: range) -> Split:
        """Return the split of the selected ``rows``, whose step must be positive."""
        # Each bound becomes the number of selected rows that precede it. For the rows 1, 3 and 5,
        # the bounds 0, 4, 8 have the distances -1, 3, 7, take 0, 2, 4 steps, and become 0, 2, 3.
        distances = self.bounds - rows.start
        steps = (distances + rows.step - 1) // rows.step  # This rounds up.
        bounds = steps.clip(0, len(rows))
        lengths = np.diff(bounds)
        return Split(self.group, self.owners, lengths, origin=self)

    def tiled(self, repeats: int, row_size: int = 1) -> Split:
        """Return the split after expanding each row to ``row_size`` and repeating the whole."""
        owners = np.tile(self.owners, repeats)
        lengths = np.tile(self.lengths * row_size, repeats)
        return Split(self.group, owners, lengths)

    def factors(self) -> list[Split]:
        """Return one split per mesh axis. A rank owns the rows that it owns in all of them.

        On a 2 x 2 mesh, the owners 0, 1, 2, 3 have the factors 0, 0, 1, 1 and 0, 1, 0, 1.
        """
        group = self.group
        if len(group.axes) == 1:
            return [self]
        coordinates = np.unravel_index(self.owners, group.shape)
        factors = []
        for axis, owners in zip(group.axes, coordinates, strict=True):
            axis_group = group.along([axis])
            factor = Split(axis_group, owners, self.lengths)
            factors.append(factor)
        return factors


def overlay(splits: Sequence[Split]) -> tuple[Integers, list[Integers]]:
    """Cut equally long splits at the bounds of all of them.

    Returns:
        The lengths of the pieces, and for each split the owners of these pieces.

    Example:
        >>> from collectives.topology._group import group_along
        >>> group = group_along(Ring(2), rank=0, axes=["ring"])
        >>> old, new = Split.consecutive(group, [7, 3]), Split.consecutive(group, [5, 5])
        >>> overlay([old, new])  # Two rows belong to rank 0 in the old split, but 1 in the new.
        (array([5, 2, 3]), [array([0, 0, 1]), array([0, 1, 1])])
    """
    all_bounds = np.concatenate([split.bounds for split in splits])
    bounds = np.unique(all_bounds)
    starts = bounds[:-1]
    owners = []
    for split in splits:
        # A piece lies in the last run that starts at or before it.
        started_runs = np.searchsorted(split.bounds, starts, side="right")
        runs = started_runs - 1
        owners.append(split.owners[runs])
    lengths = np.diff(bounds)
    return lengths, owners


def merge(factors: Sequence[Split]) -> Split:
    """Invert :meth:`Split.factors`, for a view that merges sharded dimensions into one."""
    if len(factors) == 1:
        return factors[0]
    factors = sorted(factors, key=lambda split: split.group.axes)
    axes = [split.group.axes[0] for split in factors]
    group = factors[0].group.along(axes)
    lengths, coordinates = overlay(factors)
    owners = np.ravel_multi_index(coordinates, group.shape)
    return Split(group, owners, lengths)


def concatenate(splits: Sequence[Split]) -> Split:
    """Return the split of a concatenation. All splits must have the same group."""
    owners = np.concatenate([split.owners for split in splits])
    lengths = np.concatenate([split.lengths for split in splits])
    return Split(splits[0].group, owners, lengths)


@dataclass(frozen=True)
class Layout:
    """Maps the sharded dimensions of a tensor to their splits.

    Dimensions are negative, so that a layout also fits the tensors that broadcast against this one.
    For an image of shape ``(N, C, H, W)`` that is sharded along ``H``, the only key is -2.

    Each mesh axis belongs to at most one split. Along the other axes, the tensor is replicated, or
    it belongs to another sample. A layout without splits describes a plain tensor.
    """

    exchange: Exchange
    splits: Mapping[int, Split]

    @property
    def axes(self) -> tuple[int, ...]:
        """The mesh axes along which the ranks hold different rows."""
        axes: list[int] = []
        for split in self.splits.values():
            axes += split.group.axes
        return tuple(sorted(axes))

    @property
    def shard_count(self) -> int:
        """The number of ranks that share the tensor."""
        return math.prod(len(split.group.ranks) for split in self.splits.values())

    def unsharded(self) -> Layout:
        """Return the layout in which every rank holds the full tensor."""
        return Layout(self.exchange, {})

    def only(self, dims: Collection[int]) -> Layout:
        """Return the layout in which only ``dims`` remain sharded."""
        splits = {dim: split for dim, split in self.splits.items() if dim in dims}
        return Layout(self.exchange, splits)

    def without(self, dims: Collection[int]) -> Layout:
        """Return the layout in which ``dims`` are no longer sharded."""
        splits = {dim: split for dim, split in self.splits.items() if dim not in dims}
        return Layout(self.exchange, splits)

    def moved(self, new_dims: Mapping[int, int]) -> Layout:
        """Renumber the sharded dimensions, dropping those that are not in ``new_dims``."""
        splits = {}
        for dim, split in self.splits.items():
            if dim in new_dims:
                new_dim = new_dims[dim]
                splits[new_dim] = split
        return Layout(self.exchange, splits)

    def squeezed(self, dims: Collection[int]) -> Layout:
        """Return the layout after ``dims`` have been removed from the tensor."""
        splits = {}
        for dim, split in self.splits.items():
            if dim in dims:
                continue
            # Dimensions count from the end, so only those that follow this one renumber it.
            removed_after = [other for other in dims if other > dim]
            new_dim = dim + len(removed_after)
            splits[new_dim] = split
        return Layout(self.exchange, splits)

    def unsqueezed(self, new_dim: int) -> Layout:
        """Return the layout after inserting an unsharded dimension, which becomes ``new_dim``."""
        splits = {}
        for dim, split in self.splits.items():
            if dim > new_dim:
                splits[dim] = split
            else:  # It precedes the new dimension, so it is now one place further from the end.
                splits[dim - 1] = split
        return Layout(self.exchange, splits)

    def replaced(self, splits: Mapping[int, Split]) -> Layout:
        """Return the layout with other splits for some dimensions, or itself if it has them."""
        for dim, split in splits.items():
            if self.splits.get(dim) is not split:
                new_splits = {**self.splits, **splits}
                return Layout(self.exchange, new_splits)
        return self

    def extended(self, other: Layout) -> Layout:
        """Add those splits of ``other`` whose dimension and mesh axes are still unused."""
        if other is self or other.exchange is not self.exchange:
            return self
        added = {}
        for dim, split in other.splits.items():
            if dim in self.splits:
                continue
            used_axes = set(self.axes)
            if used_axes.isdisjoint(split.group.axes):
                added[dim] = split
        if not added:
            return self
        return self.replaced(added)

    def matching(self, shape: Sequence[int]) -> Layout:
        """Keep the splits of the dimensions that have the same size in ``shape``.

        If all do, the result is this very object, which rules test with ``is``.
        """
        dims = []
        for dim, split in self.splits.items():
            has_dim = len(shape) >= -dim
            if has_dim and shape[dim] == split.size:
                dims.append(dim)
        if len(dims) == len(self.splits):
            return self
        return self.only(dims)

    def local_shape(self, shape: Sequence[int]) -> list[int]:
        """Return the shape of this rank's shard of a tensor."""
        result = list(shape)
        for dim, split in self.splits.items():
            result[dim] = split.count
        return result

    def global_shape(self, shape: Sequence[int]) -> list[int]:
        """Return the shape of the tensor that a shard belongs to."""
        result = list(shape)
        for dim, split in self.splits.items():
            result[dim] = split.size
        return result

    def has_empty_shards(self) -> bool:
        """Return whether any rank has no rows."""
        return any(0 in split.counts for split in self.splits.values())
