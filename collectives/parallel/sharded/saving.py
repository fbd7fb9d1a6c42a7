"""Lets autograd save the source of a tensor that is cheap to rebuild, instead of the tensor.

``torch.utils.checkpoint`` can do that too, but costs the host more than the rest of a convolution.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from .. import torch_internals as internals
from .._core import disable_compile, inside_checkpoint, tensor_version
from .tensor import Geometry, geometry_of

# Returns a saved tensor in the backward pass.
_Loader = Callable[[], Tensor]


def call_without_saving(
    function: Callable[[Tensor], Tensor],
    x: Tensor,
    *,
    source: Tensor,
    rebuild: Callable[[Tensor], Tensor],
) -> Tensor:
    """Return ``function(x)``. Wherever it would save ``x`` or a view of it, save ``source``.

    Args:
        function: Any differentiable function that does not modify its argument.
        x: A tensor whose elements do not overlap in memory.
        source: What to save instead.
        rebuild: Computes the values of ``x`` from ``source``.
    """
    # A checkpoint keeps neither tensor, and a selective one would take our hooks for the user's.
    if not torch.is_grad_enabled() or inside_checkpoint():
        return function(x)
    # Only the innermost hooks run, so the user's, such as those of offloading, must be called here.
    outer_hooks = internals.saved_tensors_hooks()
    in_use = [x, source]
    pack = partial(_pack, in_use, rebuild, outer_hooks)
    try:
        with torch.autograd.graph.saved_tensors_hooks(pack, _unpack):
            return function(x)
    finally:
        in_use.clear()  # The graph keeps `pack` alive, which must not keep these tensors.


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
    """Save a tensor as autograd would."""
    if hooks is not None:
        pack, unpack = hooks
        return partial(unpack, pack(x))
    # Without detach, a saved result would form a cycle with the node that has saved it.
    return partial(_check_unmodified, x.detach(), tensor_version(x))


def _check_unmodified(x: Tensor, version: int) -> Tensor:
    """Make the check that autograd leaves out for a tensor that a hook has saved."""
    if tensor_version(x) != version:
        raise RuntimeError(
            "one of the variables needed for gradient computation has been modified by an inplace"
            f" operation: a tensor of the local shape {tuple(x.shape)}, which an operation on a"
            " ShardedTensor has saved. Modify a clone of it instead"
        )
    return x


def _load_view(
    load_source: _Loader, rebuild: Callable[[Tensor], Tensor], base: Geometry, view: Geometry
) -> Tensor:
    x = rebuild(load_source().detach())
    if x.stride() != base.stride:  # A hook may return the source with other strides.
        x = x.new_empty_strided(base.shape, base.stride).copy_(x)
    offset = x.storage_offset() + view.offset - base.offset
    return x.as_strided(view.shape, view.stride, offset)
