"""Implements ``local_shard``, for ``DTensor`` parameters such as experts in an FSDP2 model."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, cast

import torch
from torch import Tensor

from .._utils.duck_typing import is_instance
from ..errors import ArgumentError

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


def local_shard(parameter: Tensor) -> Tensor:
    """Return this rank's shard of a ``DTensor`` parameter, averaging its gradient like FSDP2 does.

    Use this for experts or class shards that are too large for :func:`~collectives.rank_local`.
    Because the parameter is a ``DTensor``, PyTorch takes care of gradient clipping, saving and
    resharding. Plain tensors are returned unchanged, so the same model also runs in a single
    process.

    The parameter gets the gradient of the **mean loss** across all ranks in its mesh. If you called
    ``parameter.to_local()`` directly, the gradient would be too large and the replicas would drift
    apart. If the parameter has ``Replicate()`` placements, the backward pass all-reduces along
    those mesh dimensions, once per call. For double backward, e.g. an inner step of MAML, take
    gradients with respect to the ``DTensor``.

    Call this in every forward pass, and use the result on **every rank**, even if the rank's batch
    or shard is empty. Otherwise, that rank won't get a gradient, and the other ranks will hang
    waiting for it in PyTorch's collectives. Under ``torch.no_grad()``, you can initialize the
    result in place.

    Use one device mesh for the experts and the rest of the model, or clipping will raise an error.
    In a custom loop, PyTorch's ``clip_grad_norm_`` works. To replicate each expert, use a
    two-dimensional mesh with ``placements=[Replicate(), Shard(0)]``. Exchange along the second
    axis, and give an expert's replicas the same seed.

    Args:
        parameter: A ``DTensor`` with ``Shard`` and ``Replicate`` placements, or a plain tensor. It
            must not be managed by FSDP2, so if it belongs to a sharded module, pass it to
            ``fully_shard(ignored_params=...)``.

    Returns:
        A plain tensor that shares memory with the parameter. Shards are split the same way as in
        ``torch.chunk``. For example, with ``Shard(0)`` and a parameter of shape ``(5, ...)``, four
        ranks get 2, 2, 1 and 0 rows.

    Raises:
        ArgumentError: If a placement is ``Partial``.

    Example:
        >>> experts = torch.nn.Parameter(torch.ones(5, 8, 8))
        >>> # On several ranks: Parameter(distribute_tensor(experts, mesh, [Shard(0)]))
        >>> rows = torch.ones(3, 8)
        >>> (rows @ local_shard(experts)).shape  # This rank's experts, rows, features
        torch.Size([5, 3, 8])

    Source: ``torch.distributed.tensor.DTensor.to_local``; the expert parallelism of torchtitan.
    """
    if not is_instance(parameter, "DTensor"):
        return parameter
    from torch.distributed.tensor import Partial  # This import is slow.

    sharded = cast("DTensor", parameter)
    mesh = sharded.device_mesh
    placements = sharded.placements
    if any(x.is_partial() for x in placements):
        raise ArgumentError(
            f"local_shard: expected Shard or Replicate placements, got {placements}. It's only"
            " meant for parameters, since it divides the gradient by the number of ranks."
        )
    # Each replica computes a partial gradient, and the backward of redistribute() sums them.
    grad_placements = [Partial() if x.is_replicate() else x for x in placements]
    local = sharded.redistribute(mesh, placements).to_local(grad_placements=grad_placements)
    if local.requires_grad and torch.is_grad_enabled():
        # Dynamo can't trace these hooks, and compiled code doesn't support double backward.
        if not torch.compiler.is_compiling():
            local.register_hook(partial(_prepare_double_backward, sharded))
            # Hook a separate view, since a gradient with respect to the result needs no correction.
            local = local[...]
        size = mesh.size()
        local.register_hook(lambda grad: None if grad is None else grad / size)
    return local


def _prepare_double_backward(parameter: DTensor, grad: Tensor | None) -> Tensor | None:
    """Keep the next backward pass from dividing by the number of ranks twice.

    A ``DTensor`` has the gradient of the mean loss, but a rank's plain tensors have the gradient of
    the summed loss. Double backward goes from the ``DTensor`` gradient to the plain ``grad``, so it
    has to multiply by the number of ranks there.
    """
    from torch.distributed.tensor import DTensor

    mesh = parameter.device_mesh

    def multiply(outer_grad: Tensor | None) -> Tensor | None:
        if outer_grad is None:
            return None
        # Go through local_shard, so that a third derivative is also averaged across ranks.
        shape, stride = parameter.shape, parameter.stride()
        full = DTensor.from_local(
            outer_grad, mesh, parameter.placements, shape=shape, stride=stride
        )
        return local_shard(full) * mesh.size()

    if grad is None or not grad.requires_grad:
        return grad
    alias = grad[...]  # Other autograd nodes may use grad too.
    alias.register_hook(multiply)
    return alias
