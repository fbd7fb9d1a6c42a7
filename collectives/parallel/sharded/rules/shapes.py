"""Rules that create or rearrange tensors. Rows stay on their ranks, so nothing is sent."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from ...torch_internals import Operator
from ..dispatch import operator_rule, require
from ..layout import Layout, Split, concatenate
from ..local import assemble, localize, order_of, wrap
from ..tensor import contents_of, is_split, layout_of
from .operands import (
    common_layout,
    fits,
    is_channels_last,
    negative_dim,
    negative_dims,
    require_split,
    split_within,
)

aten = torch.ops.aten


@operator_rule(aten.new_empty, aten.new_zeros, aten.new_ones, aten.new_full, aten.new_empty_strided)
def _new(func: Operator, x: Tensor, shape: list[int], *args: Any, **kwargs: Any) -> Tensor:
    """Create a tensor, sharding it if its shape resembles ``x``'s.

    This matters because backward formulas use these operators to create gradients.
    """
    contents = contents_of(x)
    layout = contents.layout.matching(shape)
    kwargs["dtype"] = kwargs.get("dtype") or x.dtype
    has_same_ndim = len(shape) == x.dim()
    has_same_rows = bool(layout.splits)  # At least one sharded dimension has the same size.
    is_similar = is_split(x) and has_same_ndim and has_same_rows
    is_strided = kwargs.get("layout") in (None, torch.strided)
    if not is_similar or not is_strided:
        plain: Tensor = func(contents.local, shape, *args, **kwargs)
        return plain

    local_shape = layout.local_shape(shape)
    if func is aten.new_empty_strided.default:
        # The requested strides are for the full tensor and don't fit a shard. We just give the
        # shard's dimensions the same order in memory.
        (strides,) = args
        meta = torch.empty_strided(shape, strides, device="meta")
        order = order_of(meta)
        local = contents.local.new_empty(local_shape, **kwargs)
        return wrap(local, layout, order)
    local = func(contents.local, local_shape, *args, **kwargs)
    return wrap(local, layout)


@operator_rule(aten.cat)
def _cat(func: Operator, tensors: list[Tensor], dim: int = 0) -> Tensor:
    """Concatenate each rank's rows locally.

    Along a sharded dimension, each rank ends up with runs from every input. For example, on two
    ranks, ``[a | b]`` and ``[c | d]`` give ``[a | b | c | d]``, with owners 0, 1, 0, 1.
    """
    ignored = [x for x in tensors if _is_ignored_by_cat(x)]
    tensors = [x for x in tensors if not _is_ignored_by_cat(x)]
    ndims = {x.dim() for x in tensors}
    require(len(ndims) == 1, "tensors with the same number of dimensions")
    dim = negative_dim(tensors[0], dim)
    sharded = filter(is_split, tensors)
    first = next(sharded, tensors[0])
    layout = common_layout(tensors, first.shape)
    others = layout.without([dim])
    have_equal_sizes = all(fits(others, x.shape) for x in tensors)
    require(have_equal_sizes, "equal sizes in the other dimensions")

    if dim in layout.splits:
        chunks, layout = _chunks_along_sharded_dim(tensors, dim, layout)
    else:
        chunks = [localize(x, layout) for x in tensors]

    like = None
    if all(map(is_channels_last, tensors)):
        like = first
    local = func([*chunks, *ignored], dim)
    return assemble(local, layout, like)


def _chunks_along_sharded_dim(
    tensors: list[Tensor], dim: int, layout: Layout
) -> tuple[list[Tensor], Layout]:
    """Return this rank's rows of each tensor, and the layout of their concatenation."""
    group = layout.splits[dim].group
    splits = []
    chunks = []
    for x in tensors:
        split = split_within(group, x, dim)
        chunk_layout = layout.replaced({dim: split})
        splits.append(split)
        chunks.append(localize(x, chunk_layout))
    result_split = concatenate(splits)
    return chunks, layout.replaced({dim: result_split})


def _is_ignored_by_cat(x: Tensor) -> bool:
    """Return whether ``x`` is a plain empty vector, such as a new key-value cache.

    In ``cat``, these only affect the result's dtype.
    """
    return x.shape == (0,) and not is_split(x)


@operator_rule(aten.stack)
def _stack(_: Operator, tensors: list[Tensor], dim: int = 0) -> Tensor:
    shapes = {x.shape for x in tensors}
    require(len(shapes) == 1, "tensors of the same shape")
    unsqueezed = [x.unsqueeze(dim) for x in tensors]
    return torch.cat(unsqueezed, dim)


@operator_rule(aten.roll)
def _roll(_: Operator, x: Tensor, shifts: list[int], dims: list[int] | None = None) -> Tensor:
    """Cut the tensor in two and swap the pieces.

    For example, rolling 10 rows by 3 gives rows 7 to 9, followed by rows 0 to 6.
    """
    require_split(x)
    dims = dims or []
    require(dims, "a dims argument")  # Without dims, PyTorch rolls the flattened tensor.
    require(len(dims) == len(shifts), "one shift for each of its dims")
    require(x.numel() > 0, "a non-empty tensor")
    for shift, dim in zip(shifts, dims, strict=True):
        new_first_row = -shift % x.shape[dim]
        head, tail = x.tensor_split([new_first_row], dim)
        x = torch.cat([tail, head], dim)
    return x


@operator_rule(aten.flip)
def _flip(func: Operator, x: Tensor, dims: list[int]) -> Tensor:
    """Flip each shard and reverse the order of the owners."""
    layout = layout_of(x)
    flipped_dims = []
    if dims:  # Unlike in reductions, an empty list doesn't mean all dimensions here.
        flipped_dims = negative_dims(x, dims)
    old_splits = layout.only(flipped_dims).splits
    new_splits = {}
    for dim, split in old_splits.items():
        owners = split.owners[::-1]
        lengths = split.lengths[::-1]
        new_splits[dim] = Split(split.group, owners, lengths)
    result_layout = layout.replaced(new_splits)
    flipped = func(localize(x, layout), dims)
    return assemble(flipped, result_layout, like=x)


@operator_rule(aten.repeat)
def _repeat(func: Operator, x: Tensor, repeats: list[int]) -> Tensor:
    """Repeat each shard, and repeat the pattern of owners to match."""
    layout = layout_of(x)
    require(len(repeats) >= x.dim(), "a repeat count for every dimension")
    splits = {}
    for dim, split in layout.splits.items():
        count = repeats[dim]
        if count != 1:
            splits[dim] = split.tiled(repeats=count)
    result_layout = layout.replaced(splits)
    repeated = func(localize(x, layout), repeats)
    return assemble(repeated, result_layout)
