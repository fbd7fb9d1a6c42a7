"""Rules for integer and boolean indexing. Slices are views, so they aren't handled here."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from types import EllipsisType
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from .... import Exchange
from ..._core import upload
from ...torch_internals import Operator, PrivateAten
from ..dispatch import Function, NoRuleError, function_rule, operator_rule, require
from ..layout import Layout, Split
from ..local import assemble, localize, relayout, replicate
from ..tensor import is_split, layout_of
from ..transfer import sum_over
from .operands import (
    append_dims,
    broadcast_shape,
    common_layout,
    fits,
    negative_dim,
    require_split,
    row_slice,
)

aten = torch.ops.aten

# The part of an index such as x[0, :, mask] that applies to one dimension.
type _Item = int | slice | Tensor
# Maps dimensions to the tensors that index them.
type _Indices = Mapping[int, Tensor]
_ALL = slice(None)

# Requirements shared by x[mask] and x[mask] = value.
_ONLY_A_MASK = "a mask to be its only tensor index"
_FITTING_MASK = "a mask whose shape matches the dimensions it indexes"


# ---- x[index] ------------------------------------------------------------------------------------


@function_rule(Tensor.__getitem__)
def _getitem(_: Function, x: Tensor, index: object) -> Tensor:
    items = _one_item_per_dim(x, index)
    integer_dims = []
    tensors = {}
    for dim, item in items.items():
        if isinstance(item, int):
            integer_dims.append(dim)
        elif isinstance(item, Tensor):
            tensors[dim] = item
    if not tensors:
        return _select_rows(x, items, integer_dims)

    # Apply slices and integers first, like PyTorch does: x[i, 0] becomes x[:, 0][i].
    basic_items = dict(items)
    for dim in tensors:
        basic_items[dim] = _ALL
    basic_index = tuple(basic_items.values())
    x = Tensor.__getitem__(x, basic_index)

    # Each integer index removed a dimension, so renumber the dimensions that tensors index. For
    # example, in x[i, 0], i indexes dim -2 of x, but dim -1 of x[:, 0].
    indices = {}
    for dim, tensor in tensors.items():
        removed_after = [other for other in integer_dims if other > dim]
        new_dim = dim + len(removed_after)
        indices[new_dim] = tensor

    first_dim = min(indices)
    last_dim = max(indices)
    if indices[first_dim].dtype != torch.bool:
        return _select_by_integers(x, indices)

    mask = indices[first_dim]
    is_only_tensor = all(other is mask for other in indices.values())
    require(is_only_tensor, _ONLY_A_MASK)
    masked_shape = x.shape[first_dim:][: len(indices)]
    require(masked_shape == mask.shape, _FITTING_MASK)
    # Flatten the masked dimensions so that the mask becomes a vector.
    merged = x.flatten(first_dim, last_dim)
    return _select_by_mask(merged, last_dim, mask.flatten())


@function_rule(torch.select, Tensor.select)
def _select(func: Function, x: Tensor, dim: int, index: int) -> Tensor:
    dim = negative_dim(x, dim)
    items = _index_along(x, dim, index)
    return _getitem(func, x, items)


def _index_along(x: Tensor, dim: int, item: _Item) -> tuple[_Item, ...]:
    """Return the index that applies ``item`` to the negative dimension ``dim``."""
    leading_count = x.dim() + dim
    leading = [_ALL] * leading_count
    return (*leading, item)


def _one_item_per_dim(x: Tensor, index: object) -> dict[int, _Item]:
    """Map each dimension to an int, slice or tensor. A mask is repeated for every dim it covers.

    Example:
        >>> _one_item_per_dim(torch.empty(2, 3, 4), (1, ..., [0, 2]))
        {-3: 1, -2: slice(None, None, None), -1: tensor([0, 2])}
    """
    entries = [index]
    if isinstance(index, tuple):
        entries = [_list_to_tensor(entry) for entry in index]

    before: list[_Item] = []
    after: list[_Item] = []
    has_ellipsis = False
    for entry in entries:
        if isinstance(entry, EllipsisType):
            require(not has_ellipsis, "an index with at most one ellipsis")
            has_ellipsis = True
        elif has_ellipsis:
            after += _items_of(entry)
        else:
            before += _items_of(entry)

    given_count = len(before) + len(after)
    missing_count = x.dim() - given_count
    require(missing_count >= 0, "at most one index for each dimension")
    # Even an empty ellipsis separates tensor indices, which changes where their dimensions go in
    # the result.
    if has_ellipsis:
        require(missing_count > 0, "an ellipsis that stands for at least one dimension")
    missing = [_ALL] * missing_count
    items = [*before, *missing, *after]
    return dict(enumerate(items, start=-x.dim()))


def _list_to_tensor(entry: object) -> object:
    """Convert a list of integers to an index tensor, and return anything else unchanged."""
    if type(entry) is not list:
        return entry
    element_types = set(map(type, entry))
    if element_types == {int}:
        return torch.tensor(entry, device="cpu")
    return entry


def _items_of(entry: object) -> list[_Item]:
    """Return one item for each dimension that an index entry applies to."""
    if isinstance(entry, slice):
        return [entry]
    # Check the exact type to exclude bools, which would add a dimension.
    if type(entry) is int or isinstance(entry, np.integer):
        return [int(entry)]
    if not isinstance(entry, Tensor):
        raise NoRuleError("an index that only contains integers, slices and tensors (not None)")
    # PyTorch reads the value of a 0-dim tensor and treats it like a Python scalar.
    require(entry.dim() > 0, "index tensors with at least one dimension")
    if entry.dtype == torch.bool:
        return [entry] * entry.dim()
    has_index_dtype = entry.dtype in (torch.int32, torch.int64)
    require(has_index_dtype, "indices of dtype bool, int32 or int64")
    return [entry]


def _select_rows(x: Tensor, items: Mapping[int, _Item], integer_dims: list[int]) -> Tensor:
    """Rewrite an index like ``x[:, -1]`` as ``x[:, -1:].squeeze(1)``.

    This keeps the gradient of ``x`` sharded.
    """
    layout = layout_of(x)
    # If no integer indexes a sharded dimension, the view rules already keep the result sharded.
    selected_splits = layout.only(integer_dims).splits
    require(selected_splits, "an integer index for a sharded dimension")

    slices = dict(items)
    for dim, item in items.items():
        if not isinstance(item, int):
            continue
        size = x.shape[dim]
        require(-size <= item < size, "indices that are in bounds")
        slices[dim] = row_slice(item)
    index = tuple(slices.values())
    rows = Tensor.__getitem__(x, index)
    return _with_sharded_gradient(rows).squeeze(integer_dims)


def _with_sharded_gradient(rows: Tensor) -> Tensor:
    """Shard the selected rows' gradient, so that backward doesn't expand it to the full size."""
    if not rows.requires_grad or not is_split(rows):
        return rows
    layout = layout_of(rows)

    def shard_gradient(grad: Tensor | None) -> Tensor | None:
        if grad is None:
            return None
        return relayout(grad, layout)

    rows.register_hook(shard_gradient)
    return rows


# ---- masks ---------------------------------------------------------------------------------------


@function_rule(torch.masked_select, Tensor.masked_select)
def _masked_select(_: Function, x: Tensor, mask: Tensor) -> Tensor:
    require(mask.dtype == torch.bool, "a mask of dtype bool")
    x, mask = torch.broadcast_tensors(x, mask)
    layout = common_layout([x, mask], x.shape)
    x = relayout(x, layout)
    return _select_by_mask(x.flatten(), -1, mask.flatten())


def _select_by_mask(x: Tensor, dim: int, mask: Tensor) -> Tensor:
    """Select the rows where the 1-D ``mask`` is true. Each row stays on the rank that owns it."""
    if is_split(x):
        layout = layout_of(x)
    else:
        # x is a plain tensor, so use the mask's layout to assign its rows to ranks.
        layout = layout_of(mask)
        layout = layout.moved({-1: dim})
    mask_layout = layout.moved({dim: -1})
    local_mask = localize(mask, mask_layout)
    index = _index_along(x, dim, local_mask)
    rows = localize(x, layout)[index]

    if dim in layout.splits:
        old_split = layout.splits[dim]
        new_split = _masked_split(layout.exchange, old_split, local_mask)
        layout = layout.replaced({dim: new_split})
    return assemble(rows, layout)


def _masked_split(exchange: Exchange, split: Split, local_mask: Tensor) -> Split:
    """Return the split of the rows that a mask keeps.

    For example, take the mask ``[1, 0 | 1, 1 | 0, 1]``, where the first rank owns the first and
    last runs. That rank computes::

        is_kept            1 0 0 1
        kept_before_row    0 1 1 1 2
        local_run_ends     2 2 4
        kept_per_run       1 0 1

    The second rank gets ``[0, 2, 0]``. Their sum, ``[1, 2, 1]``, gives the new run lengths.
    """
    # The mask determines the result's shape, so we have to read it on the host, as PyTorch does.
    is_kept = local_mask.cpu().numpy()
    kept_before_row = np.concatenate([[0], is_kept.cumsum()])
    local_lengths = np.where(split.is_local, split.lengths, 0)
    local_run_ends = local_lengths.cumsum()
    kept_before_run_end = kept_before_row[local_run_ends]
    kept_per_run = np.diff(kept_before_run_end, prepend=0)

    contribution = torch.from_numpy(kept_per_run)
    lengths = sum_over(exchange, contribution, split.group.axes)
    return Split(split.group, split.owners, lengths.numpy())


@operator_rule(aten.index_put, aten.index_put_, PrivateAten.index_put_impl_)
def _fill_by_mask(
    func: Operator,
    x: Tensor,
    indices: list[Tensor | None],
    value: Tensor,
    accumulate: bool = False,
    unsafe: bool = False,
) -> Tensor:
    """Run ``x[mask] = value`` for a scalar value. In ``indices``, ``None`` means ``:``."""
    require_split(x)
    *leading, mask = indices
    if mask is None or mask.dtype != torch.bool:
        raise NoRuleError("a boolean mask as its index")
    is_only_tensor = all(index is None for index in leading)
    require(is_only_tensor, _ONLY_A_MASK)
    # We implement the assignment with torch.where, which has three limitations: it can't
    # accumulate, it would broadcast a non-scalar value instead of scattering it, and it would
    # promote the dtype.
    require(not accumulate, "accumulate=False")
    require(value.dim() == 0, "a scalar value to assign")
    require(value.dtype == x.dtype, "a value with the same dtype as the tensor")
    first_dim = len(leading)
    end_dim = first_dim + mask.dim()
    masked_shape = x.shape[first_dim:end_dim]
    require(masked_shape == mask.shape, _FITTING_MASK)

    trailing_count = x.dim() - end_dim
    mask = mask.to(x.device, non_blocking=True)
    mask = append_dims(mask, trailing_count)
    value = value.to(x.device, non_blocking=True)
    result = torch.where(mask, value, x)
    if func is aten.index_put.default:
        return torch.empty_like(x).copy_(result)
    return x.copy_(result)


# ---- integer tensors -----------------------------------------------------------------------------


def _select_by_integers(x: Tensor, indices: _Indices) -> Tensor:
    """Index with integer tensors that broadcast against each other, e.g. ``x[i, :, j]``."""
    has_mask = any(index.dtype == torch.bool for index in indices.values())
    require(not has_mask, _ONLY_A_MASK)
    layout = layout_of(x)
    index_shape = broadcast_shape(list(indices.values()))
    indexed_splits = layout.only(indices).splits
    if indexed_splits:
        available = math.prod(x.shape[dim] for dim in indices)
        _require_small_selection(selected=index_shape.numel(), available=available)

    def select(local: Tensor, rows: _Indices) -> Tensor:
        all_dims = range(-x.dim(), 0)
        items = [rows.get(dim, _ALL) for dim in all_dims]
        return local[tuple(items)]

    full_indices = {}
    for dim, index in indices.items():
        full_index = replicate(index, layout)
        full_indices[dim] = full_index.to(x.device, non_blocking=True)
    kept = _dims_after_indexing(x.dim(), indexed=indices, index_ndim=len(index_shape))
    result_layout = layout.moved(kept.new_dims)
    return _look_up(x, full_indices, select, result_layout, kept.trailing_count)


class _KeptDims(NamedTuple):
    """The dimensions that aren't indexed by a tensor.

    Attributes:
        new_dims: Maps each of these dimensions to its position in the result.
        trailing_count: How many of them come after the index dimensions in the result.
    """

    new_dims: dict[int, int]
    trailing_count: int


def _dims_after_indexing(ndim: int, indexed: Collection[int], index_ndim: int) -> _KeptDims:
    """Return where the dimensions that are not ``indexed`` end up.

    If the indexed dimensions are adjacent, the index tensors' dimensions take their place.
    Otherwise, the index tensors' dimensions come first.

    Example:
        The following calls correspond to ``x[:, i, j, :]`` and ``x[:, i, :, j]``, where ``i`` and
        ``j`` are vectors.

        >>> _dims_after_indexing(4, indexed=[-3, -2], index_ndim=1)
        _KeptDims(new_dims={-4: -3, -1: -1}, trailing_count=1)
        >>> _dims_after_indexing(4, indexed=[-3, -1], index_ndim=1)
        _KeptDims(new_dims={-4: -2, -2: -1}, trailing_count=2)
    """
    all_dims = range(-ndim, 0)
    kept = [dim for dim in all_dims if dim not in indexed]
    first_indexed = min(indexed)
    last_indexed = max(indexed)
    span = last_indexed - first_indexed + 1
    are_adjacent = span == len(indexed)
    trailing = kept
    if are_adjacent:
        trailing = [dim for dim in kept if dim > last_indexed]

    new_dims = {}
    for position, dim in enumerate(kept, start=-len(kept)):
        if dim in trailing:
            new_dims[dim] = position
        else:
            new_dims[dim] = position - index_ndim
    return _KeptDims(new_dims, trailing_count=len(trailing))


@function_rule(torch.gather, Tensor.gather)
def _gather(_: Function, x: Tensor, dim: int, index: Tensor) -> Tensor:
    """Take a few elements along a sharded dimension, such as the last token of each sequence."""
    layout = layout_of(x)
    dim = negative_dim(x, dim)
    others = layout.without([dim])
    require(dim in layout.splits, "a sharded dim")  # The operator rule handles unsharded dims.
    # PyTorch allows `index` to be smaller than `x` in the other dimensions, but then we couldn't
    # shard the two tensors the same way.
    spans_others = fits(others, index.shape)
    require(spans_others, "an index that spans the other sharded dimensions")
    require(index.dim() == x.dim(), "an index with as many dimensions as its input")
    require(index.numel() > 0, "a non-empty index")
    _require_small_selection(selected=index.shape[dim], available=x.shape[dim])

    def select(local: Tensor, rows: _Indices) -> Tensor:
        return local.gather(dim, rows[dim])

    indices = {dim: localize(index, others)}
    return _look_up(x, indices, select, result_layout=others, trailing_count=0)


def _require_small_selection(selected: int, available: int) -> None:
    """Decline the call if it selects so many elements that it's effectively a gather.

    Every rank receives all the selected elements, so a large selection should be reported like any
    other gather.
    """
    require(2 * selected <= available, "indices that select at most half of the sharded rows")


def _look_up(
    x: Tensor,
    indices: _Indices,
    select: Callable[[Tensor, _Indices], Tensor],
    result_layout: Layout,
    trailing_count: int,
) -> Tensor:
    """Look up elements of a sharded tensor with an all-reduce.

    The rank that owns an element contributes its value, and all other ranks contribute zero.

    For example, to take indices ``[4, 0]`` from ``[a, b, c | d, e, f]``, the two ranks convert them
    to the local indices ``[-1, 0]`` and ``[1, -1]``, where -1 means that another rank owns the row.
    They then contribute ``[0, a]`` and ``[e, 0]`` to the sum.

    Args:
        x: The sharded tensor.
        indices: Plain tensors of global row indices.
        select: Indexes the shard, given tensors of local row indices.
        result_layout: The layout of the result.
        trailing_count: How many of the result's dimensions come after the index dimensions.
    """
    layout = layout_of(x)
    indexed = layout.only(indices)
    if not indexed.splits:
        values = select(localize(x, layout), indices)
        return assemble(values, result_layout)

    # We sum the ranks' contributions, which requires a numeric dtype.
    require(x.dtype != torch.bool, "a dtype other than bool")
    local = localize(x, layout)
    local_indices = dict(indices)
    is_owner = torch.ones((), dtype=torch.bool, device=x.device)
    for dim, split in indexed.splits.items():
        table = upload(_local_row_table(split), x.device)
        local_rows = table[indices[dim]]
        is_owner = is_owner & (local_rows >= 0)
        local_indices[dim] = local_rows.clamp(min=0)
        # We can't index an empty shard, so create a dummy row. Its values are discarded.
        if split.count == 0:
            local = local.sum(dim, keepdim=True, dtype=local.dtype)
    values = select(local, local_indices)
    is_owner = append_dims(is_owner, trailing_count)
    contribution = values.where(is_owner, 0)
    return assemble(contribution, result_layout, total=indexed.axes)


def _local_row_table(split: Split) -> Tensor:
    """Return a table that maps global rows to local indices, with -1 for other ranks' rows.

    For example, if this rank owns rows 0, 1 and 4 out of 5, the table is ``[0, 1, -1, -1, 2]``.
    """
    is_local = np.repeat(split.is_local, split.lengths)
    local_rows = is_local.cumsum() - 1
    table = np.where(is_local, local_rows, -1)
    return torch.from_numpy(table)


@function_rule(torch.max, Tensor.max)
def max_and_position(
    _: Function, x: Tensor, dim: int, keepdim: bool = False
) -> torch.return_types.max:
    """Compute ``max`` along a sharded dimension, keeping the gradient of ``x`` sharded."""
    values_and_positions = _take_extremum(torch.argmax, x, dim, keepdim)
    return torch.return_types.max(values_and_positions)


@function_rule(torch.min, Tensor.min)
def _min_and_position(
    _: Function, x: Tensor, dim: int, keepdim: bool = False
) -> torch.return_types.min:
    values_and_positions = _take_extremum(torch.argmin, x, dim, keepdim)
    return torch.return_types.min(values_and_positions)


def _take_extremum(find: Function, x: Tensor, dim: int, keepdim: bool) -> tuple[Tensor, Tensor]:
    """Return the extreme values and their positions, using ``argmax`` or ``argmin`` as ``find``."""
    require(type(dim) is int, "an integer dim")  # In max(a, b), this argument is a tensor.
    is_sharded_dim = negative_dim(x, dim) in layout_of(x).splits
    require(is_sharded_dim, "a sharded dim")
    require(x.dtype != torch.bool, "a dtype other than bool")  # argmax and argmin reject bool.
    positions = find(x.detach(), dim, keepdim=True)
    values = _gather(torch.gather, x, dim, positions)
    if keepdim:
        return values, positions
    return values.squeeze(dim), positions.squeeze(dim)
