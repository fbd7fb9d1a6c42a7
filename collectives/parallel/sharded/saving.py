"""Saves memory by rebuilding a tensor from its source in backward, if that's cheap to do.

``torch.utils.checkpoint`` can do this too, but it would take more host time than the rest of a
convolution call.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from .. import torch_internals as internals
from .._core import disable_compile, inside_checkpoint, tensor_version
from .tensor import Geometry, geometry_of

# A function that retrieves a saved tensor during backward.
type _Loader = Callable[[], Tensor]


def call_without_saving(
    function: Callable[[Tensor], Tensor],
    x: Tensor,
    *,
    source: Tensor,
    rebuild: Callable[[Tensor], Tensor],
) -> Tensor:
    """Return ``function(x)``, saving ``source`` for backward instead of ``x`` or views of ``x``.

    Args:
        function: Any differentiable function that does not modify its argument.
        x: The input. Its elements must not overlap in memory.
        source: The tensor to save instead of ``x``.
        rebuild: Computes the values of ``x`` from ``source``.
    """
    # Inside an activation checkpoint, neither tensor is saved anyway. Also, selective checkpointing
    # would mistake our hooks for the user's.
    if not torch.is_grad_enabled() or inside_checkpoint():
        return function(x)
    # PyTorch only runs the innermost hooks, so we have to call the user's (e.g. for offloading)
    # ourselves.
    outer_hooks = internals.saved_tensors_hooks()
    in_use = [x, source]
    pack = partial(_pack, in_use, rebuild, outer_hooks)
    try:
        with torch.autograd.graph.saved_tensors_hooks(pack, _unpack):
            return function(x)
    finally:
        in_use.clear()  # The graph keeps `pack` alive, so drop its references to these tensors.


def _pack(
    in_use: list[Tensor],
    rebuild: Callable[[Tensor], Tensor],
    hooks: internals.SavedTensorsHooks | None,
    tensor: Tensor,
) -> _Loader:
    x, source = in_use
    is_view = internals.shares_storage(tensor, x) and tensor.dtype == x.dtype
    if not is_view:
        return _save(tensor, hooks)
    load_source = _save(source, hooks)
    base_geometry = geometry_of(x)
    view_geometry = geometry_of(tensor)
    return partial(_load_view, load_source, rebuild, base_geometry, view_geometry)


@disable_compile
def _unpack(load: _Loader) -> Tensor:
    return load()


def _save(x: Tensor, hooks: internals.SavedTensorsHooks | None) -> _Loader:
    """Save a tensor the same way autograd would."""
    if hooks is not None:
        pack, unpack = hooks
        return partial(unpack, pack(x))
    # Detach to avoid a reference cycle between a saved output and the autograd node that saved it.
    return partial(_check_unmodified, x.detach(), tensor_version(x))


def _check_unmodified(x: Tensor, version: int) -> Tensor:
    """Check for in-place modification, since autograd skips that for tensors saved by a hook."""
    if tensor_version(x) != version:
        raise RuntimeError(
            "one of the variables needed for gradient computation has been modified by an inplace"
            f" operation: a tensor with local shape {tuple(x.shape)} that was saved by a"
            " ShardedTensor operation. Clone the tensor before modifying it."
        )
    return x


def _load_view(
    load_source: _Loader, rebuild: Callable[[Tensor], Tensor], base: Geometry, view: Geometry
) -> Tensor:
    x = rebuild(load_source().detach())
    if x.stride() != base.stride:  # A hook may have changed the source's strides.
        x = x.new_empty_strided(base.shape, base.stride).copy_(x)
    offset = x.storage_offset() + view.offset - base.offset
    return x.as_strided(view.shape, view.stride, offset)
