"""Rules for operators that work along given dimensions, such as ``sort`` and FFTs.

If these dimensions are not sharded, each rank applies the operator to its own rows. Operators that
can also work along a sharded dimension are registered in ``reductions``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from ... import torch_internals as internals
from ..._core import pytree
from ...torch_internals import Operator, PrivateAten
from ..dispatch import NoRuleError, operator_rule, require
from ..local import assemble, localize, replicate
from ..tensor import FULL_ROWS, contents_of, geometry_of, is_split, layout_of
from .operands import fits, negative_dim, negative_dims

aten = torch.ops.aten

# The dispatcher omits arguments that have their default value. These operators default to dim=-1.
_USE_LAST_DIM_BY_DEFAULT = (aten.glu, aten.sort, aten.topk)


@operator_rule(
    aten.glu,
    aten.glu_backward,
    aten.prod,
    aten.median,
    aten.cumsum,
    aten.cumprod,
    aten.logcumsumexp,
    aten.sort,
    aten.topk,
    aten.gather,
    aten.scatter,
    aten.scatter_,
    aten.scatter_add,
    aten.scatter_add_,
    aten.index_select,
    aten.index_add,
    aten.index_add_,
    aten.index_fill,
    aten.index_fill_,
)
def along_unsharded_dims(func: Operator, /, *args: Any, **kwargs: Any) -> Any:
    """Run an operator on this rank's rows, if ``dim`` only refers to unsharded dimensions."""
    x = _first_split(args)
    layout = layout_of(x)
    # `dim` is relative to the first operand, which isn't necessarily the sharded one.
    has_same_ndim = x.dim() == args[0].dim()
    require(has_same_ndim, "a sharded operand with as many dimensions as its input")
    dims = _working_dims(func, x, args, kwargs)
    are_dims_local = layout.splits.keys().isdisjoint(dims)
    require(are_dims_local, "a dim that is not sharded")

    def to_operand(argument: object) -> object:
        if not isinstance(argument, Tensor):
            return argument
        if argument.dim() != x.dim():  # A vector of indices, or a scalar.
            return replicate(argument, layout)
        has_all_rows = fits(layout, argument.shape)
        require(has_all_rows, "operands of equal size in the sharded dimensions")
        return localize(argument, layout)

    def to_result(y: Tensor) -> Tensor:
        if y.dim() == x.dim():
            return assemble(y, layout)
        return assemble(y, layout.squeezed(dims))

    operands = [to_operand(argument) for argument in args]
    if internals.is_mutable(func):
        require(args[0] is x, "the tensor that it modifies to be sharded")
        local = contents_of(x, write=True).local
        func(local, *operands[1:], **kwargs)
        return x
    results = func(*operands, **kwargs)
    return pytree.tree_map_only(Tensor, to_result, results)


def _first_split(args: Sequence[object]) -> Tensor:
    for argument in args:
        if isinstance(argument, Tensor) and is_split(argument):
            return argument
    raise NoRuleError(FULL_ROWS)


def _working_dims(
    func: Operator, x: Tensor, args: Sequence[object], kwargs: Mapping[str, object]
) -> list[int]:
    """Return the dimensions specified by a call's ``dim`` argument."""
    arguments = internals.named_arguments(func, args, kwargs)
    if func.overloadpacket in _USE_LAST_DIM_BY_DEFAULT:
        arguments.setdefault("dim", -1)
    has_dim = "dim" in arguments and arguments["dim"] != []
    require(has_dim, "a dim argument that only lists unsharded dimensions")
    return negative_dims(x, arguments["dim"])


@operator_rule(PrivateAten.fft_r2c, PrivateAten.fft_c2r, PrivateAten.fft_c2c)
def _fft(func: Operator, x: Tensor, dim: Sequence[int], *options: object) -> Tensor:
    """Transform this rank's rows. Every ``torch.fft`` transform calls one of these operators."""
    layout = layout_of(x)
    dims = [negative_dim(x, item) for item in dim]
    are_dims_local = layout.splits.keys().isdisjoint(dims)
    require(are_dims_local, "a dim that is not sharded")
    return _on_local_rows(func, x, dim, *options)


@operator_rule(aten.constant_pad_nd)
def _pad_unsharded_dims(func: Operator, x: Tensor, pad: Sequence[int], value: float = 0) -> Tensor:
    """Handle padding inside ATen, e.g. in ``rfft(x, n)``, which bypasses the ``F.pad`` rule."""
    layout = layout_of(x)
    # `pad` has two widths per dimension, starting with the last dimension.
    for index, width in enumerate(pad):
        dim = -1 - index // 2
        if width != 0:
            require(dim not in layout.splits, "the sharded dimensions to be left unpadded")
    return _on_local_rows(func, x, pad, value)


def _on_local_rows(func: Operator, x: Tensor, *args: object) -> Tensor:
    """Apply an operator that only changes unsharded dimensions but can't handle empty shards."""
    layout = layout_of(x)
    # FFTs return results with permuted strides. Run on a meta tensor so that all ranks use the same
    # strides.
    like = func(geometry_of(x).meta(), *args)
    local = localize(x, layout)
    row_counts = [split.count for split in layout.splits.values()]
    if 0 in row_counts:
        local_shape = layout.local_shape(like.shape)
        result = local.new_empty(local_shape, dtype=like.dtype)
    else:
        result = func(local, *args)
    return assemble(result, layout, like)
