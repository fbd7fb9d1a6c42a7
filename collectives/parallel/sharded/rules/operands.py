"""Helpers for inspecting a rule's arguments."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import torch
from torch import Tensor

from ..._core import Group
from ..dispatch import require
from ..layout import Layout, Split
from ..local import localize, order_of
from ..tensor import FULL_ROWS, is_split, layout_of

# The ``dim`` argument of a reduction.
type Dims = int | Sequence[int] | None


def common_layout(operands: Sequence[object], shape: Sequence[int]) -> Layout:
    """Choose a layout for a result of ``shape`` by combining the operands' splits.

    We ignore splits whose size doesn't match ``shape``. If two splits conflict, we use the one from
    the earlier operand.
    """
    candidates = []
    for x in operands:
        if is_split(x):
            candidate = layout_of(x).matching(shape)
            candidates.append(candidate)
    require(candidates, FULL_ROWS)
    layouts = [layout for layout in candidates if layout.splits]
    require(layouts, "a sharded operand that is not broadcast along its sharded dimension")
    result, *others = layouts
    for layout in others:
        result = result.extended(layout)
    return result


def require_split(x: Tensor) -> None:
    """Decline the call if ``x`` is a plain tensor or a deferred view."""
    layout_of(x)  # Raises NoRuleError in both cases.


def without_empty_shards(layout: Layout) -> Layout:
    """Return a layout that gives every rank some rows, for kernels that fail on empty inputs.

    The rule should compute in this layout and then move its result back, so that the result is
    sharded like the input. Only dimensions that have an empty shard get a new split.
    """
    for dim, split in layout.splits.items():
        if 0 not in split.counts:
            continue
        rank_count = len(split.counts)
        require(split.size >= rank_count, "at least as many rows as ranks")
        even_split = Split.even(split.group, split.size)
        layout = layout.replaced({dim: even_split})
    return layout


def fits(layout: Layout, shape: Sequence[int]) -> bool:
    """Return whether ``shape`` has the full size in every dimension that ``layout`` shards."""
    return layout.matching(shape) is layout


def is_sharded_along(x: Tensor, dim: int) -> bool:
    """Return whether ``x`` is a split tensor that's sharded along ``dim`` (a negative index)."""
    return is_split(x) and dim in layout_of(x).splits


def split_within(group: Group, x: Tensor, dim: int) -> Split:
    """Return ``x``'s split if it's already sharded across ``group``, or else an even split."""
    if is_sharded_along(x, dim):
        split = layout_of(x).splits[dim]
        if split.group == group:
            return split
    return Split.even(group, x.shape[dim])


def broadcast_shape(tensors: Sequence[Tensor]) -> torch.Size:
    """Return the shape that the tensors broadcast to. They must all be strided."""
    are_strided = all(x.layout == torch.strided for x in tensors)
    require(are_strided, "operands that are not sparse")
    shapes = {x.shape for x in tensors if x.dim() > 0}
    if len(shapes) == 1:  # Fast path for the common case, since torch.broadcast_shapes is slow.
        return shapes.pop()
    shape: torch.Size = torch.broadcast_shapes(*shapes)
    return shape


def localize_if_tensor[T](argument: T, layout: Layout) -> T:
    """Return this rank's rows if the argument is a tensor. Otherwise, return it unchanged."""
    if isinstance(argument, Tensor):
        return cast("T", localize(argument, layout))
    return argument


def negative_dim(x: Tensor, dim: int) -> int:
    """Convert a single ``dim`` argument to a negative index."""
    is_integer = hasattr(dim, "__index__")  # For named tensors, dim may be a string.
    require(is_integer, "integer dimensions")
    ndim = x.dim()
    require(-ndim <= dim < ndim, "dimensions that are in range")
    all_dims = range(-ndim, 0)
    return all_dims[dim]


def negative_dims(x: Tensor, dim: Dims) -> list[int]:
    """Convert ``dim`` to negative indices. As in reductions, ``None`` and ``()`` mean all dims."""
    all_dims = list(range(-x.dim(), 0))
    if dim is None:
        return all_dims
    if not isinstance(dim, Sequence):
        return [negative_dim(x, dim)]
    dims = [negative_dim(x, item) for item in dim]
    are_distinct = len(set(dims)) == len(dims)
    require(are_distinct, "distinct dimensions")
    return dims or all_dims


def channel_dim(x: Tensor) -> int:
    """Return the negative index of ``C`` in a tensor of shape ``(N, C, ...)``."""
    return 1 - x.dim()


def spatial_dims(x: Tensor) -> range:
    """Return the negative indices of the dimensions after ``C`` in an ``(N, C, ...)`` tensor."""
    return range(2 - x.dim(), 0)


def require_only_spatial_splits(x: Tensor) -> None:
    """Decline the call if an ``(N, C, ...)`` tensor is sharded along ``N`` or ``C``."""
    first_sharded_dim = min(layout_of(x).splits)
    is_spatial = first_sharded_dim in spatial_dims(x)
    require(is_spatial, "unsharded batch and channel dimensions")


def is_channels_last(x: Tensor) -> bool:
    """Return whether ``x`` is in channels-last format, which PyTorch's kernels preserve."""
    ndim = x.dim()
    if ndim <= 3:
        return False
    channels_last_order = (0, *range(2, ndim), 1)
    return order_of(x) == channels_last_order


def append_dims(x: Tensor, count: int) -> Tensor:
    """Append ``count`` dimensions of size 1."""
    new_sizes = (1,) * count
    return x.reshape(x.shape + new_sizes)


def row_slice(index: int) -> slice:
    """Return the slice that contains only row ``index``, which may be negative."""
    if index == -1:  # The slice -1:0 would be empty.
        return slice(index, None)
    return slice(index, index + 1)


def single_element(x: Tensor) -> Tensor:
    """Return a plain tensor like ``x``, with every dimension of size 1."""
    return torch.zeros([1] * x.dim(), dtype=x.dtype, device=x.device)
