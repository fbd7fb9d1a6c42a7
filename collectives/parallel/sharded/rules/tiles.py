"""Runs an operation on overlapping tiles of a sharded tensor. See ``windows`` for examples."""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from torch import Tensor

from ..._core import Group
from ..dispatch import Function, require
from ..halos import HaloGeometry, apply_with_halos, plan_halo, rows_by_rank
from ..layout import Layout, Split
from ..local import assemble, localize, replicate
from ..tensor import layout_of
from .operands import is_channels_last
from .windows import PaddedWindow, Padding, Stencil, Window

# With these stencils, each output row only depends on the input row with the same index.
_IDENTITIES = (
    Window(extent=1, stride=1),
    PaddedWindow(extent=1, stride=1, before=0, after=0),
    Padding(before=0, after=0),
)


class _Tiling(NamedTuple):
    """Describes how this rank applies a stencil along one dimension.

    Attributes:
        source: The split that the input must have.
        halo: How to build this rank's tile from its shard.
        kept_rows: The rows of the tile's output that belong to this rank.
        output: The split of the result.
    """

    source: Split
    halo: HaloGeometry | None
    kept_rows: range
    output: Split


def slide(
    function: Function,
    x: Tensor,
    stencils: Mapping[int, Stencil],
    parameters: Sequence[Tensor | None] = (),
) -> Tensor:
    """Apply a translation-equivariant function to overlapping tiles, and crop the overlap.

    Args:
        function: Called as ``function(tile, *parameters)``.
        x: The sharded input.
        stencils: The function's geometry along each dimension that may be sharded.
        parameters: The weight and the bias, if the function has them.
    """
    layout = layout_of(x)
    has_only_spatial_splits = layout.splits.keys() <= stencils.keys()
    require(has_only_spatial_splits, "unsharded batch and channel dimensions")
    source = layout
    output = layout
    halos = []
    kept_rows = {}
    for dim, split in sorted(layout.splits.items()):
        stencil = stencils[dim]
        if stencil in _IDENTITIES and not layout.has_empty_shards():
            continue  # The rows are independent, so they can stay where they are.
        # Options such as the stride may be passed as tensors. Convert them to ints, so that
        # _plan_tiling's cache doesn't store tensors.
        integers = map(operator.index, stencil)
        stencil = type(stencil)(*integers)
        tiling = _plan_tiling(stencil, dim, split.group, split.size)
        source = source.replaced({dim: tiling.source})
        output = output.replaced({dim: tiling.output})
        kept_rows[dim] = tiling.kept_rows
        if tiling.halo is not None:
            halos.append(tiling.halo)

    local_parameters = [replicate(parameter, layout) for parameter in parameters]
    local = localize(x, source)

    def apply(tile: Tensor) -> Tensor:
        result: Tensor = function(tile, *local_parameters)
        return result

    y = apply_with_halos(apply, local, layout.exchange, halos)
    for dim, rows in kept_rows.items():
        if len(rows) < y.shape[dim]:
            y = y.narrow(dim, rows.start, len(rows))
    weights = parameters[:1]  # A channels-last weight also gives a channels-last result.
    like = first_channels_last(x, *weights)
    return assemble(y, output, like)


# Stencils are tuples, so different stencil classes can compare equal unless we set typed=True.
@lru_cache(maxsize=1024, typed=True)
def _plan_tiling(stencil: Stencil, dim: int, group: Group, size: int) -> _Tiling:
    """Split the output evenly, and find the input rows that each rank needs for its shard.

    In the example in ``Window``, the second of two ranks owns output rows 3 to 5. Its tile's output
    starts at global row 2, so it keeps rows 1 to 3 of that output.
    """
    source = Split.even(group, size)
    output_size = stencil.output_size(size)
    output = _output_split(group, output_size)
    output_rows = rows_by_rank(output)
    tiles = tuple(stencil.tile(rows, size) for rows in output_rows)

    own_tile = tiles[group.position]
    own_rows = output_rows[group.position]
    first_output = stencil.first_output(own_tile)
    kept_rows = shifted(own_rows, -first_output)
    halo = plan_halo(dim, source, needed=tiles)
    return _Tiling(source=source, halo=halo, kept_rows=kept_rows, output=output)


def apply_to_tile(
    function: Function, x: Tensor, tiles: Mapping[int, Sequence[range]], *, wraps: bool = False
) -> Tensor:
    """Apply a function to this rank's tile.

    Args:
        function: Computes the result from the tile.
        x: The sharded input.
        tiles: The input rows that each rank needs, keyed by dimension.
        wraps: Whether out-of-bounds rows wrap around.
    """
    source = layout_of(x)
    halos = []
    for dim in sorted(tiles):
        group = source.splits[dim].group
        split = Split.even(group, x.shape[dim])
        source = source.replaced({dim: split})
        needed = tuple(tiles[dim])
        halo = plan_halo(dim, split, needed, wraps=wraps)
        if halo is not None:
            halos.append(halo)
    local = localize(x, source)
    return apply_with_halos(function, local, source.exchange, halos)


def output_layout(layout: Layout, sizes: Mapping[int, int]) -> Layout:
    """Return the layout for a result where some sharded dimensions have the new ``sizes``."""
    splits = {}
    for dim, size in sizes.items():
        group = layout.splits[dim].group
        splits[dim] = _output_split(group, size)
    return layout.replaced(splits)


def _output_split(group: Group, size: int) -> Split:
    """Split the output evenly, giving each rank one range of consecutive rows.

    Tensors of the same size then have the same split, so a skip connection can combine them without
    moving any rows.
    """
    # An output with fewer rows than ranks is tiny, so we let every rank compute all of it.
    rank_count = len(group.ranks)
    require(size >= rank_count, "an output with at least as many rows as ranks")
    return Split.even(group, size)


def shifted(rows: range, offset: int) -> range:
    """Shift a range of consecutive rows by ``offset``."""
    return range(rows.start + offset, rows.stop + offset)


def first_channels_last(*tensors: Tensor | None) -> Tensor | None:
    """Return the first channels-last tensor, if any. The result should use the same format."""
    for x in tensors:
        if x is not None and is_channels_last(x):
            return x
    return None


def option_at[T](option: T | Sequence[T], dim: int) -> T:
    """Return the value of an option such as ``stride`` for a negative spatial dimension."""
    if not isinstance(option, Sequence):
        return option
    value: T = option[dim % len(option)]  # A single value applies to all dimensions.
    return value
