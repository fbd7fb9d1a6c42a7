"""Rules for views. Views never communicate, and alias their base as in a single process.

If a layout can describe the view, we store a view of the shard. Otherwise, the view is *deferred*:
we store its base's shard and apply the operation when the view is read. See ``Contents``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from ... import torch_internals as internals
from ...torch_internals import Operator, OperatorPacket, PrivateAten
from ..dispatch import Function, NoRuleError, OpCategory, function_rule, operator_rule, require
from ..layout import Layout, Split
from ..local import wrap
from ..tensor import (
    Contents,
    Geometry,
    ShardedTensor,
    contents_of,
    geometry_of,
    layout_of,
    unsupported,
)
from .operands import fits, is_sharded_along, negative_dim, row_slice
from .reshapes import reshape_splits
from .strides import in_dense_copy

aten = torch.ops.aten


class _ViewCall(NamedTuple):
    """A call to a view operator.

    Attributes:
        func: The operator.
        x: The sharded tensor that it is applied to.
        args: The other positional arguments.
        result: The geometry that the view would have in a single process.
    """

    func: Operator
    x: Tensor
    args: tuple[Any, ...]
    result: Geometry

    def on_shard(self, layout: Layout) -> Contents:
        """Apply the same call to this rank's shard, giving a view with ``layout``."""
        contents = contents_of(self.x)
        local = self.func(contents.local, *self.args)
        return Contents(local, layout, has_gaps=contents.has_gaps)


@operator_rule(OpCategory.VIEW, PrivateAten.unsafe_view)
def _view(func: Operator, x: Tensor, *args: Any, **kwargs: object) -> Tensor:
    args = tuple(map(_hashable, args))
    geometry = _view_geometry(func, geometry_of(x), *args, **kwargs)
    if func is aten.select.int:
        x, args = _narrow_before_select(x, *args)
    call = _ViewCall(func, x, args, result=geometry)
    try:
        with internals.track_views():  # The view must share the shard's version counter.
            contents = _local_view(call)
    except NoRuleError:
        contents = _deferred_view(call, kwargs)
    return _wrap_view(call, contents)


def _hashable(argument: object) -> object:
    if isinstance(argument, list):
        return tuple(argument)
    return argument


@lru_cache(maxsize=4096)
def _view_geometry(func: Operator, base: Geometry, *args: object, **kwargs: object) -> Geometry:
    """Return a view's single-process geometry. Invalid arguments raise PyTorch's usual error."""
    view = func(base.meta(), *args, **kwargs)
    return geometry_of(view)


def _narrow_before_select(x: Tensor, dim: int, index: int) -> tuple[Tensor, tuple[int, int]]:
    """Narrow ``x`` to one row before ``select``, so that reading the view only gathers that row."""
    if not is_sharded_along(x, negative_dim(x, dim)):
        return x, (dim, index)
    bounds = row_slice(index)
    row = _view(aten.slice.Tensor, x, dim, bounds.start, bounds.stop)
    return row, (dim, 0)


def _deferred_view(call: _ViewCall, kwargs: Mapping[str, object]) -> Contents:
    """Record a view operation, to be applied to the gathered base when the view is read."""
    contents = contents_of(call.x)
    base = contents.base or geometry_of(call.x)
    func = call.func
    args = call.args
    if func is aten.as_strided.default:
        in_copy = in_dense_copy(call.result, base)
        if in_copy is None:
            raise unsupported(
                call.x,
                "as_strided on a view can only select evenly spaced elements of that view, but"
                " these strides and offset select something else",
                "Call as_strided on the view's base tensor instead. If you omitted storage_offset,"
                " pass storage_offset=view.storage_offset().",
            )
        args = (in_copy.shape, in_copy.stride, in_copy.offset)

    def apply(gathered: Tensor) -> Tensor:
        view: Tensor = func(gathered, *args, **kwargs)
        return view

    views = (*contents.views, apply)
    return contents._replace(base=base, views=views)


def _wrap_view(call: _ViewCall, contents: Contents) -> Tensor:
    """Create the sharded tensor, with the flags that the view would have in a single process."""
    x = call.x
    if x.is_inference() == torch.is_inference_mode_enabled():
        view = ShardedTensor(contents, call.result)
    else:  # A view is an inference tensor if and only if its base is one.
        with torch.inference_mode(x.is_inference()):
            view = ShardedTensor(contents, call.result)

    is_conj = x.is_conj()
    is_neg = x.is_neg()
    if call.func is PrivateAten.conj.default:
        is_conj = not is_conj
    if call.func is PrivateAten.neg_view.default:
        is_neg = not is_neg
    internals.set_lazy_flags(view, is_conj=is_conj, is_neg=is_neg)
    return view


# ---- views of the shard --------------------------------------------------------------------------
# Each function returns the contents for one kind of view, or raises NoRuleError to defer the view.


def _reinterpret(call: _ViewCall, layout: Layout) -> Contents:
    # A different element size would change the size of the last dimension.
    old_itemsize = call.x.dtype.itemsize
    new_itemsize = call.result.dtype.itemsize
    require(new_itemsize == old_itemsize, "a dtype of the same size")
    return call.on_shard(layout)


def _reshape(call: _ViewCall, layout: Layout) -> Contents:
    contents = contents_of(call.x)
    shape = call.result.shape
    splits = reshape_splits(layout.splits, call.x.shape, shape, has_gaps=contents.has_gaps)
    layout = Layout(layout.exchange, splits)
    local_shape = layout.local_shape(shape)
    local = aten.view.default(contents.local, local_shape)
    return Contents(local, layout, has_gaps=contents.has_gaps)


def _expand(call: _ViewCall, layout: Layout) -> Contents:
    shape = call.result.shape
    # We can't expand a sharded dimension of size 1, because only one rank has its row.
    require(fits(layout, shape), "the sharded dimensions to keep their size")
    local_shape = layout.local_shape(shape)
    local_call = call._replace(args=(local_shape,))
    return local_call.on_shard(layout)


def _select(call: _ViewCall, layout: Layout) -> Contents:
    dim = negative_dim(call.x, call.args[0])
    require(dim not in layout.splits, "a dim that is not sharded")
    new_layout = layout.squeezed([dim])
    return call.on_shard(new_layout)


def _permute(call: _ViewCall, layout: Layout) -> Contents:
    # To find out where each dimension ends up, label the dimensions by using their numbers as
    # strides. For example, transpose(0, 1) turns strides (3, 2, 1) into (2, 3, 1), so dim -2 moved
    # to -3.
    dims = range(-call.x.dim(), 0)
    marks = tuple(-dim for dim in dims)
    marked = geometry_of(call.x)._replace(stride=marks, offset=0)
    permuted = _view_geometry(call.func, marked, *call.args)
    new_dims = {}
    for new_dim in dims:
        old_dim = -permuted.stride[new_dim]
        new_dims[old_dim] = new_dim
    return call.on_shard(layout.moved(new_dims))


def _view_as_real(call: _ViewCall, layout: Layout) -> Contents:
    return call.on_shard(layout.unsqueezed(-1))


def _view_as_complex(call: _ViewCall, layout: Layout) -> Contents:
    # The last dimension contains the real and imaginary parts, which must be on the same rank.
    require(-1 not in layout.splits, "an unsharded last dimension")
    return call.on_shard(layout.squeezed([-1]))


def _slice(call: _ViewCall, layout: Layout) -> Contents:
    dim, rows = _sliced_rows(call.x, *call.args)
    if dim not in layout.splits:
        return call.on_shard(layout)
    contents = contents_of(call.x)
    split = layout.splits[dim]
    if len(rows) == split.size:
        alias = aten.alias.default(contents.local)
        return contents._replace(local=alias)

    has_gaps = rows.step > 1 and len(rows) > 1
    if has_gaps:
        # The selected rows are only evenly spaced within a shard if they all come from one run.
        run_counts = np.bincount(split.owners)
        are_consecutive = run_counts.max() == 1
        require(are_consecutive, "a step of 1, unless each rank's rows are consecutive")

    # For example, suppose we select rows 1, 3, 5 and 7, and the second rank owns rows 4 to 7. Its
    # first selected row has index 2 in the slice, 5 in the full tensor and 1 in its shard, so it
    # takes local[1:4:2].
    new_split = split.sliced(rows)
    start = 0
    stop = 0
    if new_split.count > 0:
        own_run_starts = new_split.starts[new_split.is_local]
        first_in_slice = own_run_starts[0]
        first_in_tensor = rows[first_in_slice]
        start = split.count_before(first_in_tensor)
        last = start + (new_split.count - 1) * rows.step
        stop = last + 1
    local = aten.slice.Tensor(contents.local, dim, start, stop, rows.step)
    new_layout = layout.replaced({dim: new_split})
    return Contents(local, new_layout, has_gaps=contents.has_gaps or has_gaps)


def _sliced_rows(
    x: Tensor, dim: int = 0, start: int | None = None, stop: int | None = None, step: int = 1
) -> tuple[int, range]:
    """Return the dimension and rows selected by the arguments to ``aten.slice``."""
    all_rows = range(x.shape[dim])
    dim = negative_dim(x, dim)
    rows = all_rows[start:stop:step]
    return dim, rows


type _MakeView = Callable[[_ViewCall, Layout], Contents]
_LOCAL_VIEWS: dict[Operator | OperatorPacket, _MakeView] = {
    aten.alias: _ViewCall.on_shard,
    aten.detach: _ViewCall.on_shard,
    PrivateAten.conj: _ViewCall.on_shard,
    PrivateAten.neg_view: _ViewCall.on_shard,
    aten.view.dtype: _reinterpret,
    aten.view: _reshape,
    PrivateAten.unsafe_view: _reshape,
    PrivateAten.reshape_alias: _reshape,
    aten.squeeze: _reshape,
    aten.unsqueeze: _reshape,
    aten.expand: _expand,
    aten.select: _select,
    aten.permute: _permute,
    aten.transpose: _permute,
    aten.t: _permute,
    aten.view_as_real: _view_as_real,
    aten.view_as_complex: _view_as_complex,
    aten.slice: _slice,
}


def _local_view(call: _ViewCall) -> Contents:
    """Apply a view operation to the shard, if a layout can describe the result."""
    layout = layout_of(call.x)
    make_view = _LOCAL_VIEWS.get(call.func)
    if make_view is None:
        make_view = _LOCAL_VIEWS.get(call.func.overloadpacket)
    if make_view is None:
        raise NoRuleError("a view that consists of complete rows")
    return make_view(call, layout)


# ---- operators that return multiple views --------------------------------------------------------


@operator_rule(aten.split, aten.split_with_sizes, aten.unsafe_split, aten.unsafe_split_with_sizes)
def _split(func: Operator, x: Tensor, sizes: int | list[int], dim: int = 0) -> list[Tensor]:
    # Split a meta tensor to validate the arguments and get the size of each chunk.
    meta = geometry_of(x).meta()
    meta_chunks = func(meta, sizes, dim)
    chunks = []
    start = 0
    for meta_chunk in meta_chunks:
        stop = start + meta_chunk.shape[dim]
        chunk = _view(aten.slice.Tensor, x, dim, start, stop)
        chunks.append(chunk)
        start = stop
    return chunks


@operator_rule(aten.unbind)
def _unbind(_: Operator, x: Tensor, dim: int = 0) -> list[Tensor]:
    indices = range(x.size(dim))
    return [_view(aten.select.int, x, dim, index) for index in indices]


# ---- in-place view operators ---------------------------------------------------------------------

_OUT_OF_PLACE: dict[Operator, Operator] = {
    aten.as_strided_.default: aten.as_strided.default,
    aten.detach_.default: aten.detach.default,
    aten.squeeze_.default: aten.squeeze.default,
    aten.squeeze_.dim: aten.squeeze.dim,
    aten.squeeze_.dims: aten.squeeze.dims,
    aten.t_.default: aten.t.default,
    aten.transpose_.default: aten.transpose.int,
    aten.unsqueeze_.default: aten.unsqueeze.default,
}
_SET_DATA: Function = cast("Any", Tensor.data).__set__


@operator_rule(OpCategory.INPLACE_VIEW)
def _view_in_place(func: Operator, x: Tensor, *args: object, **kwargs: object) -> Tensor:
    if func.overloadpacket is aten.set_:
        arguments = (x, *args)
        sharded = next(arg for arg in arguments if isinstance(arg, ShardedTensor))
        raise unsupported(sharded, "set_ cannot share memory with a sharded tensor")
    # Other operators, such as resize_, go to the fallback, which allows them as long as they don't
    # change the shape.
    require(func in _OUT_OF_PLACE, "a plain tensor")
    assert isinstance(x, ShardedTensor)
    view = _view(_OUT_OF_PLACE[func], x, *args, **kwargs)
    _set_data(_SET_DATA, x, view)
    return x


@function_rule(_SET_DATA)
def _set_data(func: Function, x: ShardedTensor, data: Tensor) -> None:
    """Run ``x.data = data``. Without this rule, only the geometry would be replaced."""
    func(x, data)
    x._contents = contents_of(data)


# ---- gradients of views --------------------------------------------------------------------------


@operator_rule(aten.select_backward)
def _select_backward(_: Operator, grad: Tensor, shape: list[int], dim: int, index: int) -> Tensor:
    all_dims = range(-len(shape), 0)
    dim = all_dims[dim]
    layout = layout_of(grad).unsqueezed(dim)
    return _view_backward(grad, shape, layout, aten.select.int, dim, index)


@operator_rule(aten.slice_backward)
def _slice_backward(_: Operator, grad: Tensor, shape: list[int], dim: int, *bounds: int) -> Tensor:
    """Compute a slice's gradient, using the layout of the tensor that was sliced."""
    all_dims = range(-len(shape), 0)
    dim = all_dims[dim]
    layout = layout_of(grad)
    if dim in layout.splits:
        split = _split_before_slicing(layout.splits[dim], size=shape[dim])
        layout = layout.replaced({dim: split})
    return _view_backward(grad, shape, layout, aten.slice.Tensor, dim, *bounds)


def _split_before_slicing(split: Split, size: int) -> Split:
    """Return the ``size``-row split that ``split`` was sliced from, or an even one if unknown."""
    if split.size == size:
        return split
    origin = split.origin
    if origin is not None and origin.size == size:
        return origin
    return Split.even(split.group, size)


def _view_backward(
    grad: Tensor, shape: list[int], layout: Layout, view: Operator, *args: int
) -> Tensor:
    """Return a tensor of zeros with ``layout``, except that ``view(result, *args)`` is ``grad``."""
    local_shape = layout.local_shape(shape)
    local = contents_of(grad).local.new_zeros(local_shape)
    result = wrap(local, layout)
    _view(view, result, *args).copy_(grad)
    return result
