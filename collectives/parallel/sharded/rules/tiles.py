"""Runs an operation on overlapping tiles of a sharded tensor. ``windows`` has worked examples."""

from __future__ import annotations

import operator
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from ..dispatch import Function, require
from ..halos import HaloGeometry, apply_with_halos, plan_halo
from ..layout import Layout, Split
from ..local import assemble, localize, replicate
from ..tensor import layout_of
from .operands import is_channels_last
from .windows import PaddedWindow, Padding, Stencil, Window

if TYPE_CHECKING:
    from torch import Tensor

    from ..._core import Group

T = TypeVar("T")

# With these, each output row depends only on the input row that has the same index.
_IDENTITIES = (
    Window(extent=1, stride=1),
    PaddedWindow(extent=1, stride=1, before=0, after=0),
    Padding(before=0, after=0),
)


class _Tiling(NamedTuple):
    """How this rank applies a stencil along one dimension.

    Attributes:
        source: The split in which the ranks hold the input.
        halo: Turns this rank's shard into its tile.
        kept_rows: This rank's rows among those that the function computes from the tile.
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
        function: It is called as ``function(tile, *parameters)``.
        x: The sharded input.
        stencils: The geometry of the function along each dimension that may be sharded.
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
            continue  # Independent rows can keep their owners.
        # torch accepts a tensor in place of an integer, which a cache must not keep.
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


# Stencils are tuples, so those of different classes can be equal.
@lru_cache(maxsize=1024, typed=True)
def _plan_tiling(stencil: Stencil, dim: int, group: Group, size: int) -> _Tiling:
    """Divide the output evenly, and find the input rows that each rank needs for its shard.

    In the example of ``Window``, the second of two ranks has the output rows 3 to 5. Its tile gives
    the output from row 2 on, so it keeps the rows 1 to 3 of that.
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
        function: Maps the tile to the result.
        x: The sharded input.
        tiles: For each dimension, the input rows of each rank.
        wraps: Whether rows outside of the tensor wrap around.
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
    """Return the layout of a result that has ``sizes`` in some of the sharded dimensions."""
    splits = {}
    for dim, size in sizes.items():
        group = layout.splits[dim].group
        splits[dim] = _output_split(group, size)
    return layout.replaced(splits)


def _output_split(group: Group, size: int) -> Split:
    """Give each rank one run. Tensors of equal size are then aligned, as skip connections need."""
    # An output with fewer rows than ranks is tiny, so every rank computes all of it.
    rank_count = len(group.ranks)
    require(size >= rank_count, "an output with at least as many rows as ranks")
    return Split.even(group, size)


def rows_by_rank(split: Split) -> list[range]:
    """Return the rows of each rank, for a split in which each has exactly one run."""
    positions = range(len(split.counts))
    return [split.ranges(position)[0] for position in positions]


def shifted(rows: range, offset: int) -> range:
    """Add ``offset`` to each of the consecutive ``rows``."""
    return range(rows.start + offset, rows.stop + offset)


def first_channels_last(*tensors: Tensor | None) -> Tensor | None:
    """Return the first tensor in the channels-last format, which the result then has too."""
    for x in tensors:
        if x is not None and is_channels_last(x):
            return x
    return None


def option_at(option: T | Sequence[T], dim: int) -> T:
    """Return the value of an option such as ``stride`` for a negative spatial dimension."""
    if not isinstance(option, Sequence):
        return option
    value: T = option[dim % len(option)]  # A single value applies to all dimensions.
    return value
