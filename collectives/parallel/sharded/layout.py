"""Describes which rank owns which rows of a tensor.

A *row* is one index along a sharded dimension, and a *run* is a range of consecutive rows with the
same owner. A :class:`Split` lists one dimension's runs, and a :class:`Layout` has a split for each
sharded dimension. Every rank has the full layout, so nothing in this module communicates.

For example, here are 10 rows on 2 ranks, in zigzag order::

    row      0 1 2   3 4 5 6 7   8 9
    owner    0 0 0   1 1 1 1 1   0 0

This split has three runs. Each rank stores its rows in global order, so rank 0 stores rows 0, 1, 2,
8 and 9 at local indices 0 to 4.

>>> from collectives.topology._group import group_along
>>> group = group_along(Ring(2), rank=0, axes=["ring"])
>>> split = Split.even(group, 10, zigzag=True)
>>> split
Split(owners=[0, 1, 0], lengths=[3, 5, 2])
>>> split.bounds.tolist(), split.counts
([0, 3, 8, 10], [5, 5])

Most views and rearrangements don't move any rows and just compute a new split. For example, the
slice ``x[2:9]`` keeps one row from the first run and one from the last:

>>> split.sliced(range(2, 9))
Split(owners=[0, 1, 0], lengths=[1, 5, 1])

If ``x`` has shape ``(2, 10, 4)``, then ``x.flatten()`` turns each row into 4 elements and repeats
the pattern for both samples. Adjacent runs with the same owner are merged:

>>> split.tiled(repeats=2, row_size=4)
Split(owners=[0, 1, 0, 1, 0], lengths=[12, 20, 20, 20, 8])

Flattening an image creates runs for every line of pixels. Since there can be that many runs, we
store them in arrays.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import cast

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ... import Exchange
from ...topology import Cartesian
from .._core import Group

type Integers = NDArray[np.int64]


class Split:
    """Assigns the rows of one dimension to the ranks in a group.

    Empty runs are dropped and adjacent runs with the same owner are merged, so two splits compare
    equal if they assign every row to the same owner.

    Args:
        group: The ranks that the dimension is sharded across. An *owner* is an index into this
            group.
        owners: The owner of each run.
        lengths: The number of rows in each run.
        origin: The split that this one was sliced from, if any. Used by the slice's backward pass.

    Attributes:
        bounds: The first row of each run, followed by ``size``.
        size: The total number of rows across all ranks.
        counts: The number of rows that each owner has.
        count: The number of rows that this rank has.
    """

    def __init__(
        self, group: Group, owners: ArrayLike, lengths: ArrayLike, origin: Split | None = None
    ) -> None:
        given_lengths = np.asarray(lengths, np.int64)
        has_rows = given_lengths > 0
        run_owners = np.asarray(owners, np.int64)[has_rows]
        run_ends = given_lengths.cumsum()[has_rows]
        # -1 is never a valid owner, so appending it makes the last run end with a change of owner.
        owner_changes = np.diff(run_owners, append=-1) != 0

        # Merge adjacent runs with the same owner by keeping only the last run's end.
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
        """Give each rank one run, in rank order."""
        positions = range(len(group.ranks))
        return Split(group, owners=positions, lengths=counts)

    @staticmethod
    def even(group: Group, size: int, *, zigzag: bool = False) -> Split:
        """Split ``size`` rows evenly, with one run per rank or like ``collectives.nn.zigzag``."""
        # Normalize the arguments so that equivalent calls get the same cached object, which makes
        # comparing them free.
        return Split._even(group, size, zigzag=zigzag)

    @staticmethod
    @lru_cache(maxsize=1024)
    def _even(group: Group, size: int, *, zigzag: bool) -> Split:
        rank_count = len(group.ranks)
        if not zigzag:
            # For 10 rows on 3 ranks, the bounds are 0, 3, 6 and 10.
            bounds = np.arange(rank_count + 1) * size // rank_count
            counts = np.diff(bounds)
            return Split.consecutive(group, counts)

        # For 10 rows on 2 ranks, the owners are 0, 1, 1, 0 and the lengths are 3, 3, 2, 2.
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
            and self.counts == other.counts  # A cheap check that catches most differences.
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

    def count_before(self, row: int) -> int:
        """Return how many of this rank's rows come before the global index ``row``."""
        bounds_before = self.bounds.clip(max=row)
        lengths_before = np.diff(bounds_before)
        own_lengths = lengths_before[self.is_local]
        return int(own_lengths.sum())

    def sliced(self, rows: range) -> Split:
        """Return the split of a slice that keeps only ``rows``. The step must be positive."""
        # Each new bound is the number of selected rows before the old bound. For example, when
        # selecting rows 1, 3 and 5, the bounds 0, 4, 8 are at distances -1, 3, 7 from the start.
        # That's 0, 2, 4 steps, which we clip to 0, 2, 3.
        distances = self.bounds - rows.start
        steps = (distances + rows.step - 1) // rows.step  # Ceiling division.
        bounds = steps.clip(0, len(rows))
        lengths = np.diff(bounds)
        return Split(self.group, self.owners, lengths, origin=self)

    def tiled(self, repeats: int, row_size: int = 1) -> Split:
        """Return the split after turning each row into ``row_size`` rows with the same owner.

        The resulting pattern of owners is repeated ``repeats`` times.
        """
        owners = np.tile(self.owners, repeats)
        lengths = np.tile(self.lengths * row_size, repeats)
        return Split(self.group, owners, lengths)

    def factors(self) -> list[Split]:
        """Factor this split into one split per mesh axis.

        A rank owns a row if it owns that row in every factor. For example, on a 2 x 2 mesh, the
        owners 0, 1, 2, 3 factor into 0, 0, 1, 1 and 0, 1, 0, 1.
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
    """Overlay splits of the same size, cutting the rows wherever any of them has a bound.

    Returns:
        The length of each resulting piece, and the pieces' owners under each split.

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
        # Each piece belongs to the last run that starts at or before it.
        started_runs = np.searchsorted(split.bounds, starts, side="right")
        runs = started_runs - 1
        owners.append(split.owners[runs])
    lengths = np.diff(bounds)
    return lengths, owners


def merge(splits: Sequence[Split]) -> Split:
    """Combine splits that shard the same dimension along different mesh axes.

    This inverts :meth:`Split.factors`. It's used for views that merge multiple sharded dimensions.
    """
    if len(splits) == 1:
        return splits[0]
    factors = [factor for split in splits for factor in split.factors()]
    factors.sort(key=lambda factor: factor.group.axes)
    axes = [factor.group.axes[0] for factor in factors]
    group = factors[0].group.along(axes)
    lengths, coordinates = overlay(factors)
    owners = np.ravel_multi_index(coordinates, group.shape)
    return Split(group, owners, lengths)


def concatenate(splits: Sequence[Split]) -> Split:
    """Return the split of the concatenated rows. All splits must have the same group."""
    owners = np.concatenate([split.owners for split in splits])
    lengths = np.concatenate([split.lengths for split in splits])
    return Split(splits[0].group, owners, lengths)


@dataclass(frozen=True)
class Layout:
    """Maps the sharded dimensions of a tensor to their splits.

    Dimensions are stored as negative indices, so a layout also applies to tensors that broadcast
    against this one. For example, if an ``(N, C, H, W)`` image is sharded along ``H``, the only key
    is -2.

    Each mesh axis is used by at most one split. Along the unused axes, the ranks either have
    replicas of the tensor or work on different samples. A layout with no splits describes a plain
    tensor.
    """

    exchange: Exchange
    splits: Mapping[int, Split]

    @property
    def axes(self) -> tuple[int, ...]:
        """The mesh axes that the tensor is sharded across."""
        axes: list[int] = []
        for split in self.splits.values():
            axes += split.group.axes
        return tuple(sorted(axes))

    @property
    def axis_names(self) -> list[str]:
        """The names of :attr:`axes`."""
        mesh = cast("Cartesian", self.exchange.topology)
        return [mesh.axes[axis] for axis in self.axes]

    @property
    def shard_count(self) -> int:
        """The number of ranks that share the tensor."""
        return math.prod(len(split.group.ranks) for split in self.splits.values())

    def unsharded(self) -> Layout:
        """Return a layout with no splits, so that every rank has the full tensor."""
        return Layout(self.exchange, {})

    def only(self, dims: Collection[int]) -> Layout:
        """Return a layout that only keeps the splits for ``dims``."""
        splits = {dim: split for dim, split in self.splits.items() if dim in dims}
        return Layout(self.exchange, splits)

    def without(self, dims: Collection[int]) -> Layout:
        """Return a layout without the splits for ``dims``."""
        splits = {dim: split for dim, split in self.splits.items() if dim not in dims}
        return Layout(self.exchange, splits)

    def moved(self, new_dims: Mapping[int, int]) -> Layout:
        """Renumber the sharded dimensions, dropping those that are not in ``new_dims``."""
        splits = {new_dims[dim]: split for dim, split in self.splits.items() if dim in new_dims}
        return Layout(self.exchange, splits)

    def squeezed(self, dims: Collection[int]) -> Layout:
        """Return the layout after removing ``dims`` from the tensor."""
        splits = {}
        for dim, split in self.splits.items():
            if dim in dims:
                continue
            # Dimensions count from the end, so only removing a later one changes this index.
            removed_after = [other for other in dims if other > dim]
            new_dim = dim + len(removed_after)
            splits[new_dim] = split
        return Layout(self.exchange, splits)

    def unsqueezed(self, new_dim: int) -> Layout:
        """Return the layout after inserting an unsharded dimension at index ``new_dim``."""
        splits = {}
        for dim, split in self.splits.items():
            if dim > new_dim:
                splits[dim] = split
            else:
                # This dimension comes before the new one, so it moves one place further from the
                # end.
                splits[dim - 1] = split
        return Layout(self.exchange, splits)

    def replaced(self, splits: Mapping[int, Split]) -> Layout:
        """Return a layout that uses the given splits, or ``self`` if it already uses them."""
        for dim, split in splits.items():
            if self.splits.get(dim) is not split:
                new_splits = {**self.splits, **splits}
                return Layout(self.exchange, new_splits)
        return self

    def extended(self, other: Layout) -> Layout:
        """Add each of ``other``'s splits, unless its dimension or mesh axes are already in use."""
        if other is self or other.exchange is not self.exchange:
            return self
        added = {}
        for dim, split in other.splits.items():
            if dim in self.splits:
                continue
            used_axes = set(self.axes)
            if used_axes.isdisjoint(split.group.axes):
                added[dim] = split
        return self.replaced(added)

    def matching(self, shape: Sequence[int]) -> Layout:
        """Keep only the splits whose dimension has the same size in ``shape``.

        Returns ``self`` if they all match. Rules rely on this and check for it with ``is``.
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
        """Return this rank's shard shape, given the full tensor's shape."""
        result = list(shape)
        for dim, split in self.splits.items():
            result[dim] = split.count
        return result

    def global_shape(self, shape: Sequence[int]) -> list[int]:
        """Return the full tensor's shape, given a shard's shape."""
        result = list(shape)
        for dim, split in self.splits.items():
            result[dim] = split.size
        return result

    def has_empty_shards(self) -> bool:
        """Return whether at least one rank's shard is empty."""
        return any(0 in split.counts for split in self.splits.values())
