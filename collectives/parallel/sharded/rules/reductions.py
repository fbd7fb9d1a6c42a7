"""Rules for reductions. Along a sharded dimension, ranks exchange only their partial results."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from ... import torch_internals as internals
from ..._core import upcast, upload
from ...torch_internals import Operator, OperatorPacket, PrivateAten
from ..dispatch import Function, function_rule, operator_rule, require
from ..layout import Split
from ..local import assemble, localize, relayout
from ..tensor import layout_of
from ..transfer import communicating
from .along_dims import along_unsharded_dims
from .operands import Dims, negative_dim, negative_dims, require_split, single_element

aten = torch.ops.aten

# Called as reduce(x, dims, keepdim).
type _Reduction = Callable[[Tensor, list[int], bool], Tensor]


@operator_rule(
    aten.nansum,
    aten.count_nonzero,
    aten.amax,
    aten.amin,
    aten.max,
    aten.min,
    aten.any,
    aten.all,
    aten.logsumexp,
    aten.linalg_vector_norm,
    aten.var,
    aten.std,
    aten.var_mean,
    aten.std_mean,
    aten.argmax,
    aten.argmin,
    PrivateAten.softmax,
    PrivateAten.log_softmax,
    PrivateAten.softmax_backward_data,
    PrivateAten.log_softmax_backward_data,
)
def _reduce_locally(func: Operator, x: Tensor, /, *args: object, **kwargs: object) -> object:
    """Use PyTorch's kernel if no reduced dimension is sharded. Tried before the rules below."""
    if func.overloadpacket in _STATISTICS and x.is_floating_point():
        # For an empty shard, the kernel would warn that it has too few degrees of freedom.
        has_empty_shards = layout_of(x).has_empty_shards()
        require(not has_empty_shards, "a non-empty shard on every rank")
    return along_unsharded_dims(func, x, *args, **kwargs)


# ---- sums ----------------------------------------------------------------------------------------


# We also register a function rule, because it keeps the sum's gradient sharded. With only the
# operator rule, the gradient would be a full-size tensor.
@function_rule(torch.sum, Tensor.sum)
@operator_rule(aten.sum)
def _sum(
    _: Function,
    x: Tensor,
    dim: Dims = None,
    keepdim: bool = False,
    *,
    dtype: torch.dtype | None = None,
) -> Tensor:
    return sharded_sum(x, dim, keepdim=keepdim, dtype=dtype)


@function_rule(torch.mean, Tensor.mean)
@operator_rule(aten.mean)
def _mean(
    _: Function,
    x: Tensor,
    dim: Dims = None,
    keepdim: bool = False,
    *,
    dtype: torch.dtype | None = None,
) -> Tensor:
    return sharded_mean(x, dim, keepdim=keepdim, dtype=dtype)


def sharded_sum(
    x: Tensor, dim: Dims = None, keepdim: bool = False, *, dtype: torch.dtype | None = None
) -> Tensor:
    """Compute ``x.sum``.

    Other function rules must call this instead of ``x.sum``. Function rules are disabled while one
    of them is running, so ``x.sum`` wouldn't reach the rule for ``sum``.
    """
    dims = negative_dims(x, dim)
    total, dtype = _upcast_sum(torch.sum, x, dims, keepdim, dtype)
    return total.to(dtype)


def sharded_mean(
    x: Tensor, dim: Dims = None, keepdim: bool = False, *, dtype: torch.dtype | None = None
) -> Tensor:
    """Compute ``x.mean``. See :func:`sharded_sum`."""
    dims = negative_dims(x, dim)
    total, dtype = _upcast_sum(torch.mean, x, dims, keepdim, dtype)
    mean = total / _reduced_count(x, dims)
    return mean.to(dtype)


def _upcast_sum(
    func: Function, x: Tensor, dims: list[int], keepdim: bool, dtype: torch.dtype | None
) -> tuple[Tensor, torch.dtype]:
    """Return the sum in at least float32, along with the dtype that ``func`` would return."""
    layout = layout_of(x)
    local = localize(x, layout)
    # Reduce a single element to find the result dtype, taking dtype= and autocast into account.
    element = local.new_zeros(1)
    result_dtype = func(element, dtype=dtype).dtype
    require(result_dtype != torch.bool, "a dtype other than bool")
    wide_dtype = result_dtype
    if result_dtype.is_floating_point:
        wide_dtype = torch.promote_types(result_dtype, torch.float32)

    partial_sum = local.sum(dims, keepdim, dtype=wide_dtype)
    result_layout = layout.without(dims) if keepdim else layout.squeezed(dims)
    summed_axes = layout.only(dims).axes
    total = assemble(partial_sum, result_layout, total=summed_axes)
    return total, result_dtype


def _reduced_count(x: Tensor, dims: list[int]) -> int:
    """Return the number of input elements that are reduced into each output element."""
    return math.prod(x.shape[dim] for dim in dims)


@operator_rule(aten.nansum)
def _nansum(
    _: Operator,
    x: Tensor,
    dim: Dims = None,
    keepdim: bool = False,
    *,
    dtype: torch.dtype | None = None,
) -> Tensor:
    without_nans = x.masked_fill(x.isnan(), 0)
    return sharded_sum(without_nans, dim, keepdim=keepdim, dtype=dtype)


@operator_rule(aten.count_nonzero)
def _count_nonzero(_: Operator, x: Tensor, dim: Dims = None) -> Tensor:
    return sharded_sum(x != 0, dim)


_STATISTICS = (aten.var, aten.std, aten.var_mean, aten.std_mean)


@operator_rule(*_STATISTICS)
def _variance(
    func: Operator,
    x: Tensor,
    dim: Dims = None,
    *,
    correction: float | None = None,
    keepdim: bool = False,
) -> Tensor | tuple[Tensor, Tensor]:
    require_split(x)
    require(x.is_floating_point(), "a real floating-point tensor")
    dims = negative_dims(x, dim)
    if correction is None:
        correction = 1
    degrees_of_freedom = _reduced_count(x, dims) - correction
    require(degrees_of_freedom > 0, "more elements than its correction")

    wide = upcast(x)
    mean = wide.mean(dims, keepdim=True)
    squares = (wide - mean).square_()
    result = squares.sum(dims, keepdim) / degrees_of_freedom
    if func.overloadpacket in (aten.std, aten.std_mean):
        result = result.sqrt()
    result = result.to(x.dtype)
    if func.overloadpacket in (aten.var, aten.std):
        return result
    if not keepdim:
        mean = mean.squeeze(dims)
    return result, mean.to(x.dtype, copy=True)


# ---- two-stage reductions ------------------------------------------------------------------------


def _reduce_in_two_stages(reduce: _Reduction, x: Tensor, dim: Dims, keepdim: bool) -> Tensor:
    """Apply an associative reduction to each shard, and then to the ranks' results.

    For example, when taking the maximum of ``[3, 1 | 4 | ]`` on three ranks, the first stage gives
    ``[3 | 4 | ]``. We gather that small tensor and reduce it again. A rank with no rows doesn't
    contribute a value, because most reductions have no identity element.
    """
    layout = layout_of(x)
    dims = negative_dims(x, dim)
    reduced_splits = layout.only(dims).splits
    require(reduced_splits, "at least one of the reduced dimensions to be sharded")
    require(dim != [], "a non-empty dim argument")
    require(x.numel() > 0, "a non-empty tensor")

    local_result = _reduce_shard(reduce, localize(x, layout), dims)
    splits = {dim: _one_row_per_owner(split) for dim, split in reduced_splits.items()}
    results_layout = layout.replaced(splits)
    sharded_results = assemble(local_result, results_layout)
    results = relayout(sharded_results, layout.without(dims))
    return reduce(results, dims, keepdim)


def _reduce_shard(reduce: _Reduction, local: Tensor, dims: list[int]) -> Tensor:
    """Reduce each of ``dims`` to size 1, except that empty dimensions stay empty."""
    if local.numel() > 0:
        return reduce(local, dims, True)
    shape = list(local.shape)
    for dim in dims:
        shape[dim] = min(shape[dim], 1)
    reduced = reduce(single_element(local), dims, True)  # The reduction may change the dtype.
    return reduced.new_empty(shape)


def _one_row_per_owner(split: Split) -> Split:
    counts = [min(count, 1) for count in split.counts]
    return Split.consecutive(split.group, counts)


_EXTREMA: dict[OperatorPacket, _Reduction] = {
    aten.amax: torch.amax,
    aten.amin: torch.amin,
    aten.max: torch.amax,
    aten.min: torch.amin,
    aten.argmax: torch.amax,
    aten.argmin: torch.amin,
}


@operator_rule(aten.amax, aten.amin)
def _extremum(func: Operator, x: Tensor, dim: Dims = None, keepdim: bool = False) -> Tensor:
    reduce = _EXTREMA[func.overloadpacket]
    return _reduce_in_two_stages(reduce, x, dim or None, keepdim)


@operator_rule(aten.max, aten.min)
def _overall_extremum(func: Operator, x: Tensor, *args: object) -> Tensor:
    """Return the maximum or minimum of all elements.

    Calls like ``x.max(dim)`` on a sharded dimension are handled by a function rule in
    ``indexing.py``.
    """
    require(not args, "a dim that is not sharded")
    reduce = _EXTREMA[func.overloadpacket]
    return _reduce_in_two_stages(reduce, x, dim=None, keepdim=False)


@operator_rule(aten.any, aten.all)
def _any_or_all(func: Operator, x: Tensor, dim: Dims = None, keepdim: bool = False) -> Tensor:
    # Unlike other reductions, any and all don't reduce anything if the list of dims is empty.
    if func.overloadpacket is aten.any:
        return _reduce_in_two_stages(torch.any, x, dim, keepdim)
    return _reduce_in_two_stages(torch.all, x, dim, keepdim)


@operator_rule(aten.logsumexp)
def _logsumexp(_: Operator, x: Tensor, dim: Dims, keepdim: bool = False) -> Tensor:
    require(x.is_floating_point(), "a real floating-point tensor")
    result = _reduce_in_two_stages(torch.logsumexp, upcast(x), dim, keepdim)
    return result.to(x.dtype)


@operator_rule(aten.linalg_vector_norm)
def _vector_norm(
    func: Operator,
    x: Tensor,
    order: float = 2,
    dim: Dims = None,
    keepdim: bool = False,
    *,
    dtype: torch.dtype | None = None,
) -> Tensor:
    # We take each shard's norm and then the norm of those results. That doesn't work for order 0,
    # which counts nonzeros, because the ranks' counts would have to be summed instead.
    require(order != 0, "an order other than 0")
    require(x.is_floating_point() or x.is_complex(), "a floating-point or complex tensor")

    def norm(y: Tensor, dims: list[int], keepdim: bool) -> Tensor:
        result: Tensor = func(y, order, dims, keepdim)
        return result

    x = x.to(dtype or x.dtype)
    result = _reduce_in_two_stages(norm, upcast(x), dim or None, keepdim)
    return result.to(x.dtype.to_real())


# ---- positions -----------------------------------------------------------------------------------


@operator_rule(aten.argmax, aten.argmin)
def _position_of_extremum(
    func: Operator, x: Tensor, dim: int | None = None, keepdim: bool = False
) -> Tensor:
    """Return the position of the first extremum, like PyTorch, no matter which rank owns it.

    Each rank that has the global extremum proposes its global position, and the other ranks propose
    the dimension's size. The smallest proposal wins. For example, for the ``argmax`` of
    ``[3, 1 | 2, 7 | 7, 0]``, the three ranks propose 6, 3 and 4.
    """
    layout = layout_of(x)
    require(x.numel() > 0, "a non-empty tensor")
    require(x.dtype != torch.bool, "a dtype other than bool")
    if dim is None:
        position: Tensor = func(x.flatten(), 0)
        shape = []
        if keepdim:
            shape = [1] * x.dim()
        return position.reshape(shape).clone()

    dim = negative_dim(x, dim)
    require(dim in layout.splits, "a sharded dim")
    split = layout.splits[dim]
    local = localize(x, layout)
    reduce = _EXTREMA[func.overloadpacket]
    extremum = reduce(x, [dim], True)
    extremum = localize(extremum, layout.without([dim]))

    proposal = torch.full_like(extremum, split.size, dtype=torch.int64)
    if split.count > 0:
        local_position = func(local, dim, True)
        value = local.gather(dim, local_position)
        has_extremum = (value == extremum) | value.isnan()  # PyTorch treats NaN as the extremum.
        global_position = _global_rows(local_position, split)
        proposal = global_position.where(has_extremum, proposal)
    rank_count = len(split.counts)
    one_row_each = Split.even(split.group, rank_count)
    proposals_layout = layout.replaced({dim: one_row_each})
    proposals = assemble(proposal, proposals_layout)
    return proposals.amin(dim, keepdim)


def _global_rows(local_rows: Tensor, split: Split) -> Tensor:
    """Convert indices into this rank's shard to global indices.

    For example, if a rank has rows 2, 3, 8 and 9, its runs end at 2 and 4 in the shard, and at 4
    and 10 in the full tensor, so their offsets are 2 and 6. Local row 3 is in the second run, which
    makes it global row 9.
    """
    is_local = split.is_local
    local_ends = split.lengths[is_local].cumsum()
    all_ends = split.bounds[1:]
    run_offsets = all_ends[is_local] - local_ends
    table = np.stack([local_ends, run_offsets])
    ends, offsets = upload(torch.from_numpy(table), local_rows.device)
    runs = torch.bucketize(local_rows.contiguous(), ends, right=True)
    return local_rows.add(offsets[runs])


# ---- other reductions ----------------------------------------------------------------------------


@operator_rule(aten.equal)
def _equal(_: Operator, x: Tensor, other: Tensor) -> bool:
    if x.shape != other.shape:
        return False
    is_equal = x == other
    return bool(is_equal.all())


@operator_rule(aten.bincount)
def _bincount(
    func: Operator, x: Tensor, weights: Tensor | None = None, minlength: int = 0
) -> Tensor:
    layout = layout_of(x)
    require(weights is None, "a call without weights")
    is_vector = x.dim() == 1
    require(is_vector and x.numel() > 0, "a non-empty vector")
    largest = int(x.max())  # All ranks need the same number of bins.
    bin_count = max(minlength, largest + 1)
    counts = func(localize(x, layout), None, bin_count)
    return assemble(counts, layout.unsharded(), total=layout.axes)


@operator_rule(PrivateAten.unique2)
def _unique(
    func: Operator,
    x: Tensor,
    is_sorted: bool = True,
    return_inverse: bool = False,
    return_counts: bool = False,
) -> object:
    """Gather each shard's unique values, and then remove duplicates across shards."""
    layout = layout_of(x)
    require(not return_inverse, "return_inverse=False")
    require(not return_counts, "return_counts=False")
    values = func(localize(x, layout), is_sorted)[0]
    with communicating():
        for axis in layout.axis_names:
            values = layout.exchange.all_gather(values, axis=axis)
    return func(values, is_sorted)


@operator_rule(
    PrivateAten.softmax,
    PrivateAten.log_softmax,
    PrivateAten.softmax_backward_data,
    PrivateAten.log_softmax_backward_data,
)
def _decompose(func: Operator, /, *args: object) -> object:
    """Decompose a softmax along a sharded dimension into elementwise operations and reductions."""
    return internals.decomposition(func)(*args)
