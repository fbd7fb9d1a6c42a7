"""Finds splits for a reshaped tensor that let every element stay on the same rank.

In row-major order, the owners of a tensor's elements form a repeating pattern. For example, if the
last dimension of a ``(3, 4)`` tensor is sharded across two ranks, the pattern is ``0011`` and its
*period* is 4::

    shape        owners of the elements    split
    (3, 4)       0011 0011 0011            dimension -1 as 0011
    (12,)        001100110011              dimension -1 as 001100110011
    (3, 2, 2)    00 11  00 11  00 11       dimension -2 as 01
    (4, 3)       001 100 110 011           none: no single index determines the owner

If no suitable split exists, the reshape becomes a deferred view.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

from ..dispatch import NoRuleError, require
from ..layout import Split, merge


def reshape_splits(
    splits: Mapping[int, Split],
    old_shape: Sequence[int],
    new_shape: Sequence[int],
    *,
    has_gaps: bool = False,
) -> dict[int, Split]:
    """Return the splits for the reshaped tensor, or decline the call if no suitable ones exist.

    Args:
        splits: The tensor's current splits, keyed by dimension.
        old_shape: The shape before reshaping.
        new_shape: The shape after reshaping.
        has_gaps: Whether the shards have gaps in memory. If so, sharded dimensions can't be
            reshaped.

    Example:
        >>> from collectives.topology._group import group_along
        >>> pair = group_along(Ring(2), rank=0, axes=[0])
        >>> splits = reshape_splits({-1: Split.even(pair, 4)}, (3, 4), (6, 2))
        >>> list(splits), splits[-2].owners.tolist()
        ([-2], [0, 1, 0, 1, 0, 1])
    """
    require(math.prod(new_shape) > 0, "a non-empty tensor")
    # A dimension is unaffected if the new shape has one with the same size and period.
    new_dims = {}
    for dim in range(-len(new_shape), 0):
        size = new_shape[dim]
        period = _period(new_shape, dim)
        new_dims[size, period] = dim

    found: dict[int, list[Split]] = defaultdict(list)
    for dim, split in splits.items():
        size = old_shape[dim]
        period = _period(old_shape, dim)
        same_dim = new_dims.get((size, period))
        if same_dim is not None:
            found[same_dim].append(split)
            continue
        # If the sharded dimension has only one row, a single rank owns the entire tensor. Keeping
        # that layout through the reshape would leave all later work to that rank.
        require(split.size > 1, "more than one row in a sharded dimension that it reshapes")
        require(not has_gaps, "a tensor that is not a slice with a step")
        for factor in split.factors():  # Each mesh axis may end up sharding a different dimension.
            new_dim, new_split = _find_dimension(factor, period, new_shape)
            found[new_dim].append(new_split)
    return {dim: merge(parts) for dim, parts in found.items()}


def _period(shape: Sequence[int], dim: int) -> int:
    """Return the number of elements after which the index along ``dim`` wraps back to zero."""
    return math.prod(shape[dim:])


def _find_dimension(split: Split, period: int, shape: Sequence[int]) -> tuple[int, Split]:
    """Find the dimension of ``shape`` whose index alone determines the owner of an element.

    For example, take the pattern ``0011`` and the shape ``(3, 2, 2)``. The last dimension has a
    period of 2, so it doesn't work: repeating ``00`` doesn't reproduce the pattern. The middle
    dimension works, because it has a period of 4 and rows of 2 elements, and the owner only changes
    between rows.
    """
    old_row_size = period // split.size
    for dim in reversed(range(-len(shape), 0)):
        new_period = _period(shape, dim)
        if new_period <= old_row_size:
            # Skip a dimension that fits entirely inside one row of the old split, since its index
            # can't determine the owner. If one rank owned all the rows, it would wrongly pass the
            # test below.
            continue
        new_row_size = new_period // shape[dim]

        # The old split gives the owner of each row. Convert it to the owner of each element, and
        # repeat that pattern until its length is a multiple of both the old and the new period.
        length = math.lcm(period, new_period)
        old_repeats = length // period
        new_repeats = length // new_period
        elements = split.tiled(old_repeats, row_size=old_row_size)
        first_period = elements.sliced(range(new_period))
        offsets_in_rows = first_period.bounds % new_row_size
        if offsets_in_rows.any():
            continue  # The owner changes within a row.
        if first_period.tiled(new_repeats) == elements:
            lengths = first_period.lengths // new_row_size
            return dim, Split(split.group, first_period.owners, lengths)
    raise NoRuleError(
        "a new shape that can be sharded along a single dimension without moving data"
    )
