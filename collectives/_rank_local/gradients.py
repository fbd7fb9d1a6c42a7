"""Scales and averages the gradients of rank-local parameters, and computes their norm."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.utils.hooks import RemovableHandle, unserializable_hook

from .._operations.host_values import CallKey, all_reduce_max
from .._protocol.messages import differentiable
from .._utils.patching import patch_method, restore_method
from .._utils.pickling import pickled_function
from .._utils.precision import widest_float
from .._utils.torch_internals import SCALER_UNSCALE_METHOD, preserve_version_counter
from .._utils.torch_version import require
from .._utils.values import format_arguments
from ..exchange import Exchange
from ..topology._group import Group

type AccumulationHook = Callable[[Tensor | None], Tensor | None]

_BUCKET_BYTES = 25 << 20  # DDP's default bucket size.


def before_accumulation(leaves: Iterable[Tensor], hook: AccumulationHook) -> list[RemovableHandle]:
    """Let ``hook`` replace each gradient just before it's added to a leaf's ``grad``.

    An ordinary tensor hook would also affect the result of ``torch.autograd.grad``, and a hook on
    the gradient accumulator would be lost when the tensor moves to another device. So we use a
    tensor hook that installs an accumulator hook just before autograd runs the accumulator.
    """
    handles = []
    for leaf in leaves:
        if not differentiable(leaf.dtype):
            continue
        # A frozen parameter needs the hook in case it's unfrozen later, but register_hook requires
        # grad, so enable it temporarily.
        requires_grad = leaf.requires_grad
        leaf.requires_grad_()
        tensor_hook = _AccumulatorHook(leaf, hook)
        handles.append(leaf.register_hook(unserializable_hook(tensor_hook)))
        leaf.requires_grad_(requires_grad)
    return handles


class _AccumulatorHook:
    """A tensor hook that installs a one-time hook on the leaf's gradient accumulator."""

    def __init__(self, leaf: Tensor, hook: AccumulationHook) -> None:
        self._leaf = weakref.ref(leaf)
        self._hook = hook
        self._handle: RemovableHandle | None = None

    def __call__(self, _gradient: Tensor | None) -> None:
        self._remove()  # After torch.autograd.grad, the previous hook is still there, unused.
        leaf = self._leaf()
        if leaf is not None and leaf.requires_grad:
            self._handle = get_gradient_edge(leaf).node.register_prehook(self._accumulate)

    def _accumulate(self, gradients: tuple[Tensor | None]) -> tuple[Tensor | None]:
        self._remove()
        return (self._hook(gradients[0]),)

    def _remove(self) -> None:
        if self._handle is not None:
            self._handle.remove()
            self._handle = None


class _GradientKind(IntEnum):
    NONE = 0
    SPARSE = 1
    DENSE = 2


def _kind(gradient: Tensor | None) -> _GradientKind:
    if gradient is None:
        return _GradientKind.NONE
    return _GradientKind.SPARSE if gradient.is_sparse else _GradientKind.DENSE


@torch.no_grad()
def average_gradients(
    exchange: Exchange, replicas: Group, parameters: Mapping[str, Tensor], model: int
) -> None:
    """Average ``grad`` across a group. A gradient that is ``None`` on all ranks stays ``None``.

    ``model`` is an index that distinguishes calls for different models.
    """
    local_kinds = np.array([_kind(x.grad) for x in parameters.values()], dtype=np.int64)
    call_key = CallKey("average_gradients", format_arguments(model=model))
    kinds = all_reduce_max(exchange, replicas, call_key, local_kinds)
    gradients = {}
    for (name, parameter), kind in zip(parameters.items(), kinds, strict=True):
        if kind == _GradientKind.SPARSE:
            parameter.grad = _average_sparse(exchange, replicas, parameter)
        elif kind == _GradientKind.DENSE:
            grad = parameter.grad
            parameter.grad = torch.zeros_like(parameter) if grad is None else grad.to_dense()
            gradients[name] = parameter.grad
    for bucket in buckets(gradients):
        means = bucket
        for axis in replicas.axes:
            means = exchange.all_reduce(means, "mean", axis=axis)
        for name, gradient in bucket.items():
            gradient.copy_(means[name])


def _average_sparse(exchange: Exchange, replicas: Group, parameter: Tensor) -> Tensor:
    """Average row-sparse gradients, such as an embedding's."""
    if parameter.grad is None:
        rows = torch.empty(0, dtype=torch.int64, device=parameter.device)
        values = parameter.new_empty(0, *parameter.shape[1:])
    else:
        grad = parameter.grad.coalesce()
        (rows,) = grad.indices()
        values = grad.values()
    for axis in replicas.axes:
        rows, values = exchange.all_gather((rows, values), axis=replicas.mesh.axes[axis])
    values /= len(replicas.ranks)
    return torch.sparse_coo_tensor(rows[None], values, parameter.shape, check_invariants=False)


@torch.no_grad()
def broadcast_from_first(
    exchange: Exchange, tensors: Mapping[str, Tensor], axes: Sequence[int | None] = (None,)
) -> None:
    """Overwrite tensors with the values from the first rank along ``axes`` (by default, rank 0)."""
    for bucket in buckets(tensors):
        for axis in axes:
            received = exchange.broadcast(bucket, 0, axis=axis, shapes="same")
            for name, x in bucket.items():
                # Like DDP, don't invalidate autograd graphs that saved this buffer.
                with preserve_version_counter(x):
                    x.copy_(received[name])


def buckets[K](
    tensors: Mapping[K, Tensor], full_bytes: int = _BUCKET_BYTES
) -> Iterator[dict[K, Tensor]]:
    """Group tensors into buckets, so that small ones share a message without doubling memory."""
    bucket: dict[K, Tensor] = {}
    size = 0
    for name, x in tensors.items():
        bucket[name] = x
        size += x.numel() * x.element_size()  # Sparse tensors have no nbytes.
        if size >= full_bytes:
            yield bucket
            bucket = {}
            size = 0
    if bucket:
        yield bucket


def local_norm(parameters: Iterable[Tensor], norm_type: float, device: torch.device) -> Tensor:
    """Return this rank's gradient norm as a tensor of shape ``(1,)``, or 0 without gradients."""
    dtype = widest_float(device)
    gradients = [x.grad for x in parameters if x.grad is not None]
    if not gradients:
        return torch.zeros(1, dtype=dtype, device=device)
    return nn.utils.get_total_norm(gradients, norm_type).to(device, dtype).reshape(1)


def share_overflows(scaler: object, exchange: Exchange | None) -> None:
    """Make a ``GradScaler`` skip the same steps on all ranks. Pass ``None`` to undo."""
    if exchange is None:
        restore_method(scaler, SCALER_UNSCALE_METHOD)
    else:
        # If PyTorch renamed the method, our patch would silently never be called.
        require(torch.GradScaler, SCALER_UNSCALE_METHOD)
        patch_method(scaler, SCALER_UNSCALE_METHOD, partial(_unscale, exchange))


@pickled_function("unscale")
def _unscale(
    exchange: Exchange,
    _scaler: object,
    unscale: Callable[..., dict[torch.device, Tensor]],
    optimizer: object,
    inverse_scale: Tensor,
    *args: Any,
) -> dict[torch.device, Tensor]:
    overflows = torch.zeros_like(inverse_scale)
    for found in unscale(optimizer, inverse_scale, *args).values():
        overflows += found.to(overflows.device)
    with torch.no_grad():
        return {overflows.device: exchange.all_reduce(overflows, "max")}
