"""Rules for matrix products, and for layers that apply the same weights to every row."""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ..._core import upcast
from ...torch_internals import Operator
from ..dispatch import Function, function_rule, operator_rule, require
from ..layout import Layout
from ..local import assemble, localize, replicate
from ..tensor import FULL_ROWS, is_split, layout_of

aten = torch.ops.aten


@function_rule(F.linear)
def _linear(func: Function, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    layout = layout_of(x)
    require(-1 not in layout.splits, "unsharded features")
    # A bias with more dimensions could have a different value for each row.
    is_bias_shared = bias is None or bias.dim() <= 1
    require(is_bias_shared, "a bias with at most one dimension")
    local_x = localize(x, layout)
    local_weight = replicate(weight, layout)
    local_bias = replicate(bias, layout)
    y = func(local_x, local_weight, local_bias)
    if weight.dim() != 2:  # With a 1-D weight, the result has no feature dimension.
        layout = layout.squeezed([-1])
    return assemble(y, layout)


@function_rule(F.embedding)
def _embedding(func: Function, indices: Tensor, weight: Tensor, **options: object) -> Tensor:
    layout = layout_of(indices)
    # These options would need to take every rank's indices into account.
    require(not options["max_norm"], "max_norm=None")
    require(not options["scale_grad_by_freq"], "scale_grad_by_freq=False")
    require(not options["sparse"], "sparse=False")
    require(indices.numel() > 0, "at least one index")

    local_indices = localize(indices, layout)
    # Avoid copying the weight's gradient. With a large vocabulary, that copy would determine the
    # step's peak memory.
    local_weight = replicate(weight, layout, owns_grad=True)
    if local_indices.numel() > 0:
        y = func(local_indices, local_weight, **options)
    else:
        # PyTorch's double backward fails on empty indices, so look up a dummy row and discard it.
        any_index = local_indices.new_zeros(1)
        row = func(any_index, local_weight, **options)
        feature_count = row.size(-1)
        y = row[:0].view(*local_indices.shape, feature_count)
    return assemble(y, layout.unsqueezed(-1))


@function_rule(F.one_hot)
def _one_hot(func: Function, x: Tensor, num_classes: int = -1) -> Tensor:
    layout = layout_of(x)
    if num_classes == -1:  # Otherwise, each rank would infer a different number from its own rows.
        num_classes = int(x.max()) + 1
    y = func(localize(x, layout), num_classes)
    return assemble(y, layout.unsqueezed(-1))


# Think of a @ b as a tensor of shape (inner, batch, rows, columns) that is summed over its first
# dimension. A single layout for that tensor then describes both operands and the result.
_INNER = -4
_BATCH = -3
_ROWS = -2
_COLUMNS = -1
_DIMS_OF_A = {-3: _BATCH, -2: _ROWS, -1: _INNER}
_DIMS_OF_B = {-3: _BATCH, -2: _INNER, -1: _COLUMNS}


@operator_rule(aten.mm, aten.bmm)
def _matmul(func: Operator, a: Tensor, b: Tensor) -> Tensor:
    """Multiply the shards. If the inner dimension is sharded, add up the ranks' products."""
    are_strided = a.layout == b.layout == torch.strided
    require(are_strided, "dense operands")
    # Multiplying the shards could succeed even if the full operands don't match. Leave mismatched
    # operands to the fallback, which raises PyTorch's usual error.
    require(a.dtype == b.dtype, "operands of the same dtype")
    require(a.dim() == b.dim(), "operands with the same number of dimensions")
    batches_match = a.shape[:-2] == b.shape[:-2]
    require(batches_match, "operands with the same batch size")
    inner_dims_match = a.shape[-1] == b.shape[-2]
    require(inner_dims_match, "operands whose inner dimensions match")

    product = _layout_of_product(a, b)
    local_a = _localize_operand(a, _DIMS_OF_A, product)
    local_b = _localize_operand(b, _DIMS_OF_B, product)
    summed_axes = product.only([_INNER]).axes
    if summed_axes:  # Upcast so that we only round to half precision once, after summing.
        local_a = upcast(local_a)
        local_b = upcast(local_b)
    result_layout = product.without([_INNER])
    result = assemble(func(local_a, local_b), result_layout, total=summed_axes)
    return result.to(a.dtype)


def _layout_of_product(a: Tensor, b: Tensor) -> Layout:
    """Combine the operands' layouts. If they conflict, the larger operand's layout wins."""
    layouts = []
    if is_split(a):
        layout_from_a = layout_of(a).moved(_DIMS_OF_A)
        layouts.append(layout_from_a)
    if is_split(b):
        layout_from_b = layout_of(b).moved(_DIMS_OF_B)
        layouts.append(layout_from_b)
    require(layouts, FULL_ROWS)
    if b.numel() > a.numel():
        layouts.reverse()
    preferred = layouts[0]
    other = layouts[-1]  # Same as `preferred` if only one operand has a layout.
    return preferred.extended(other)


def _localize_operand(x: Tensor, dims_in_product: Mapping[int, int], product: Layout) -> Tensor:
    """Return the slice of an operand that this rank needs for its shard of the product."""
    dims_in_operand = {in_product: dim for dim, in_product in dims_in_product.items()}
    layout = product.moved(dims_in_operand)
    return localize(x, layout)


@operator_rule(aten.addmm, aten.baddbmm)
def _add_matmul(
    _: Operator, bias: Tensor, a: Tensor, b: Tensor, *, beta: float = 1, alpha: float = 1
) -> Tensor:
    have_same_dtype = bias.dtype == a.dtype == b.dtype
    require(have_same_dtype, "operands of the same dtype")
    require(a.is_floating_point(), "real floating-point operands")
    product = torch.matmul(a, b) * alpha
    if beta == 0:  # Ignore the bias entirely, even if it contains NaNs, as PyTorch does.
        return product
    return product.add_(bias, alpha=beta)


@operator_rule(aten.dot, aten.mv)
def _vector_product(_: Operator, a: Tensor, b: Tensor) -> Tensor:
    """Treat the vector ``b`` as a one-column matrix, so that we can reuse the ``mm`` rule."""
    require(a.dim() in (1, 2), "a vector or a matrix as its first operand")
    require(b.dim() == 1, "a vector as its second operand")
    matrix_a = torch.atleast_2d(a)
    matrix_b = b[:, None]
    column = torch.mm(matrix_a, matrix_b)
    result_shape = a.shape[:-1]
    return column.reshape(result_shape).clone()
