"""Differentiable conversions between a tensor and this rank's shard of it.

Outside a rule, every tensor is either sharded or identical on all ranks, and has the same gradient
as in a single process. Inside a rule, each rank works on its own plain tensors. Rules convert
between the two with three functions::

    layout = layout_of(x)
    local = localize(x, layout)                 # This rank's rows.
    weight = replicate(weight, layout)          # All of a tensor that every row uses.
    return assemble(F.linear(local, weight), layout)

:func:`localize` and :func:`assemble` are each other's backward pass, so a rule doesn't have to
define one. When every rank uses a tensor in full, such as a weight, each computes only a partial
gradient. The backward pass sums these across ranks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, cast, override

import torch
from torch import Tensor

from ...topology import Cartesian
from .. import torch_internals as internals
from .._core import (
    disable_compile,
    disable_dispatch_modes,
    forward_ad_active,
    is_plain_backward,
    pytree,
    rank_error,
    transforms_active,
)
from ..consistency import check_same_operand
from .dispatch import require
from .gather_debug import report_gather
from .layout import Layout
from .tensor import (
    Contents,
    Geometry,
    ShardedTensor,
    contents_of,
    geometry_of,
    is_split,
    keep_for_current_stream,
    layout_of,
    with_class_of,
)
from .transfer import destination_dims, redistribute, sum_over

# A tensor's dimensions in memory order, from outermost to innermost, e.g. (0, 2, 3, 1) for
# channels-last. None means contiguous.
type Order = tuple[int, ...] | None


@disable_compile
def full_tensor[T](tree: T) -> T:
    """Replace every :class:`ShardedTensor` in a pytree with a plain copy of the full tensor.

    All ranks that share the tensor must call this function. The result is differentiable, as long
    as they all compute the same loss from it. See :func:`shard` for an example.

    Args:
        tree: A tensor, or a pytree such as a model's output. Other values are returned unchanged.

    Source: ``torch.distributed.tensor.DTensor.full_tensor``.
    """
    return cast("T", pytree.tree_map_only(ShardedTensor, _full_tensor, tree))


def _full_tensor(x: ShardedTensor) -> Tensor:
    unsharded = x._contents.layout.unsharded()
    with internals.disable_subclass_functions():
        result = _localize(x, unsharded, summed_axes=())
        return with_class_of(result, x)


# ---- helpers for writing rules -------------------------------------------------------------------


def localize(x: Tensor, layout: Layout) -> Tensor:
    """Return the rows of ``x`` that this rank owns under ``layout``.

    ``x`` can be any tensor. A plain tensor is sliced, and a tensor with a different layout is
    redistributed. If ``x`` is broadcast along a sharded dimension, every rank gets its only row.
    All ranks must make this call, because a plain tensor is compared across them.
    """
    own_layout = layout.matching(x.shape)
    summed_axes: tuple[int, ...] = ()
    if own_layout is not layout:
        # x is broadcast along a sharded dimension, so its gradient is summed over those ranks.
        broadcast = layout.without(own_layout.splits)
        for dim in broadcast.splits:
            is_dim_missing = x.dim() < -dim
            require(
                is_dim_missing or x.shape[dim] == 1, "arguments that broadcast against each other"
            )
        summed_axes = broadcast.axes
    _report_if_gathered(x, own_layout)
    if layout.splits and not isinstance(x, ShardedTensor):
        check_same_operand(x, layout.exchange, layout.axes)
    return _localize(x, own_layout, summed_axes)


def replicate[T](x: T, layout: Layout, *, owns_grad: bool = False) -> T:
    """Return all of ``x`` (e.g. a weight) for use with this rank's rows under ``layout``.

    Args:
        x: A tensor. Anything else, such as ``None`` for a missing bias, is returned unchanged.
        layout: The layout of the rows that the result will be combined with.
        owns_grad: Set this if the result's gradient is guaranteed to be a new tensor that's safe to
            overwrite.
    """
    if not isinstance(x, Tensor):
        return x
    unsharded = layout.unsharded()
    _report_if_gathered(x, unsharded)
    return cast("T", _localize(x, unsharded, layout.axes, owns_grad=owns_grad))


def assemble(
    local: Tensor, layout: Layout, like: Tensor | None = None, *, total: Sequence[int] = ()
) -> Tensor:
    """Build a tensor from each rank's ``local`` shard. If nothing is sharded, it's a plain tensor.

    Args:
        local: This rank's rows under ``layout``.
        layout: The layout of the result.
        like: The result uses the same memory order as this tensor.
        total: The mesh axes to sum over, if ``local`` is a partial sum.
    """
    order = None
    if like is not None and like.dim() == local.dim():
        order = order_of(like)
    return _assemble(local, layout, order, summed_axes=total)


def relayout(x: Tensor, layout: Layout) -> Tensor:
    """Convert ``x`` to ``layout`` without reporting a gather. The result may alias ``x``."""
    if is_split(x) and layout_of(x) == layout:
        return x
    local = _localize(x, layout, summed_axes=())
    return _assemble(local, layout, order_of(x), summed_axes=())


def _report_if_gathered(x: Tensor, target: Layout) -> None:
    if not isinstance(x, ShardedTensor):
        return
    contents = x._contents
    gathered = contents.layout
    if gathered is target or gathered == target:
        return
    if is_split(x):
        gathered = gathered.without(destination_dims(gathered, target))
    report_gather(contents.local, gathered)


# ---- the two linear maps and their adjoints ------------------------------------------------------


def _localize(
    x: Tensor, layout: Layout, summed_axes: Sequence[int], *, owns_grad: bool = False
) -> Tensor:
    """Return this rank's rows of ``x``. In backward, sum their gradient over ``summed_axes``."""
    if not _is_recorded(x, layout):
        return _read(x, layout)

    source = layout_of(x) if is_split(x) else layout.unsharded()
    order = order_of(x)
    is_used_in_full = not layout.splits and not isinstance(x, ShardedTensor)
    # Only let the closure below capture x if it's a parameter, so it doesn't keep activations
    # alive.
    parameter = None
    if is_used_in_full and internals.is_unobserved_parameter(x):
        parameter = x

    def forward(x: Tensor) -> Tensor:
        local = _read(x, layout)
        shares_memory = source.splits and source == layout
        if shares_memory:
            # Return a view so that autograd rejects in-place operations, which would modify x
            # without being recorded in its graph.
            return local[...]
        return local.detach()

    def backward(grad: Tensor) -> Tensor:
        if parameter is not None and _is_averaged_later(parameter):
            # DDP will average this partial gradient across ranks, but we need the sum. Multiplying
            # by the number of ranks gives us that without an extra all-reduce for each weight.
            mesh = cast("Cartesian", layout.exchange.topology)
            rank_count = math.prod(mesh.shape[axis] for axis in summed_axes)
            return grad.mul_(rank_count) if owns_grad else grad * rank_count
        assembled = _assemble(grad, layout, order, summed_axes)
        return relayout(assembled, source)

    return linear_map(x, forward, backward)


def _is_averaged_later(parameter: Tensor) -> bool:
    """Return whether DDP or FSDP will average the gradient before anything else can see it."""
    # We already checked for hooks during forward, but one may have been added since.
    return internals.is_unobserved_parameter(parameter) and is_plain_backward()


def _assemble(local: Tensor, layout: Layout, order: Order, summed_axes: Sequence[int]) -> Tensor:
    """Sum ``local`` over ``summed_axes``, and wrap the result as a tensor with ``layout``."""
    if not layout.splits and not summed_axes:
        return local

    def forward(local: Tensor) -> Tensor:
        if summed_axes:
            local = sum_over(layout.exchange, local, summed_axes)
        return wrap(local.detach(), layout, order)

    def backward(grad: Tensor) -> Tensor:
        if torch.is_grad_enabled():
            _check_create_graph(layout, grad.device)
        return _localize(grad, layout, summed_axes)

    if not _is_recorded(local, layout):
        return forward(local)
    return linear_map(local, forward, backward)


def _check_create_graph(layout: Layout, device: torch.device) -> None:
    """Raise if the autograd nodes created in backward might run in a different order on each rank.

    Autograd runs the node with the highest sequence number first, and each thread numbers its nodes
    separately. Ranks create different numbers of autograd nodes, so each rank would interleave the
    nodes from two threads differently, and their exchanges wouldn't match.
    """
    is_in_device_thread = device.type != "cpu" and torch.autograd.is_multithreading_enabled()
    if is_in_device_thread and layout.exchange.size > 1:
        raise rank_error(
            layout.exchange,
            "ShardedTensor",
            f"with create_graph=True, the autograd thread for {device} would make the next"
            " backward pass run in a different order on each rank",
            "Make this call inside `with torch.autograd.set_multithreading_enabled(False):`.",
        )


def _is_recorded(x: Tensor, layout: Layout) -> bool:
    """Return whether autograd would record an operation on ``x``."""
    if forward_ad_active() or transforms_active():
        raise rank_error(
            layout.exchange,
            "ShardedTensor",
            "forward-mode AD and torch.func transforms are not supported",
            "To replace torch.func.grad or vjp, use torch.autograd.grad, with create_graph=True if"
            " you backpropagate through the result.",
        )
    return torch.is_grad_enabled() and x.requires_grad


def linear_map(
    x: Tensor, forward: Callable[[Tensor], Tensor], backward: Callable[[Tensor], Tensor]
) -> Tensor:
    """Return ``forward(x)`` with a custom ``backward``, which is itself differentiable."""
    result: Tensor = _LinearMap.apply(x, forward, backward)
    return result


class _LinearMap(torch.autograd.Function):
    """The autograd function behind :func:`linear_map`."""

    @staticmethod
    @override
    def forward(
        ctx: Any,
        x: Tensor,
        forward: Callable[[Tensor], Tensor],
        backward: Callable[[Tensor], Tensor],
    ) -> Tensor:
        """Return ``forward(x)``."""
        ctx.adjoint = backward
        ctx.set_materialize_grads(False)
        return forward(x)

    @staticmethod
    @override
    @disable_compile
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, None, None]:
        """Apply the custom ``backward`` function, unless the gradient is ``None``."""
        if grad is None:
            return None, None, None
        keep_for_current_stream([grad])
        with internals.disable_subclass_functions():
            if grad.layout is not torch.strided:
                grad = grad.to_dense()
            return ctx.adjoint(grad), None, None


# ---- reading and wrapping, below autograd --------------------------------------------------------


def _read(x: Tensor, layout: Layout) -> Tensor:
    """Return this rank's rows of ``x`` under ``layout``."""
    if not isinstance(x, ShardedTensor):
        return redistribute(x, layout.unsharded(), layout)
    contents = x._contents
    if layout.splits and not contents.views:
        return redistribute(contents.local, contents.layout, layout)
    _, gathered = gather_base_and_view(x)
    resolved = gathered.resolve_conj().resolve_neg()
    return redistribute(resolved, layout.unsharded(), layout)


def gather_base_and_view(x: Tensor) -> tuple[Tensor, Tensor]:
    """Gather a sharded tensor.

    Returns:
        A ``(base, view)`` pair. ``base`` is the full tensor that ``x``'s layout describes, and
        ``view`` is ``x`` as a view of it. The two only differ if ``x`` is a deferred view.
    """
    contents = contents_of(x)
    gathered = redistribute(contents.local, contents.layout, contents.layout.unsharded())
    base_geometry = contents.base or geometry_of(x)
    base = _with_order(gathered, _order(base_geometry.shape, base_geometry.stride))
    view = base
    for function in contents.views:
        view = function(view)
    return base, view


def wrap(local: Tensor, layout: Layout, order: Order = None) -> Tensor:
    """Wrap ``local`` in a tensor with ``layout``, copying it if it isn't dense in ``order``."""
    resolved = local.resolve_conj().resolve_neg()
    local = _with_order(resolved, order)
    if not layout.splits:
        return local
    shape = layout.global_shape(local.shape)
    geometry = Geometry(
        shape=tuple(shape),
        stride=_dense_strides(shape, order),
        offset=0,
        dtype=local.dtype,
    )
    return ShardedTensor(Contents(local, layout), geometry)


def _dense_strides(shape: Sequence[int], order: Order) -> tuple[int, ...]:
    strides = [0] * len(shape)
    stride = 1
    for dim in reversed(order or range(len(shape))):
        strides[dim] = stride
        stride *= max(shape[dim], 1)
    return tuple(strides)


def order_of(x: Tensor) -> Order:
    """Return the memory order that PyTorch would use for an elementwise function of ``x``."""
    if x.is_contiguous():
        return None
    return _order(x.shape, x.stride())


@lru_cache(maxsize=1024)
def _order(shape: tuple[int, ...], stride: tuple[int, ...]) -> Order:
    geometry = Geometry(shape, stride, offset=0, dtype=torch.float32)
    # Hide these operators from selective activation checkpointing. It would expect to see them
    # again during recomputation, but by then the result is cached.
    with disable_dispatch_modes():
        dense = torch.empty_like(geometry.meta())
    if dense.is_contiguous():
        return None

    def outermost_first(dim: int) -> tuple[int, bool]:
        # Break ties: a dimension of size 1 has the same stride as the next outer one.
        return -dense.stride(dim), dense.size(dim) == 1

    return tuple(sorted(range(dense.dim()), key=outermost_first))


def _with_order(x: Tensor, order: Order) -> Tensor:
    """Return ``x`` if it's dense in the given order, or else a copy that is."""
    if order is None:
        return x.contiguous()
    if x.permute(order).is_contiguous():
        return x
    copy = torch.empty_permuted(x.shape, order, dtype=x.dtype, device=x.device)
    return copy.copy_(x)
