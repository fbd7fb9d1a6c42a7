"""Implements ``local_shard``, for ``DTensor`` parameters such as experts in an FSDP2 model."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import torch

from .._utils.duck_typing import is_instance
from ..errors import ArgumentError

if TYPE_CHECKING:
    from torch import Tensor
    from torch.distributed.tensor import DTensor


def local_shard(parameter: Tensor) -> Tensor:
    """Return this rank's slice of a ``DTensor`` parameter, and average its gradient as FSDP2 does.

    Use this for experts or class shards that are too large for :func:`~collectives.rank_local`.
    As a ``DTensor``, they are clipped, saved and resharded by torch itself. A plain tensor is
    returned as it is, so the same model runs in one process.

    The parameter gets the gradient of the **mean of the losses** of all ranks in its mesh. With a
    bare ``parameter.to_local()``, the gradient would be too large, and copies would drift apart.
    If the mesh has ``Replicate()`` dimensions, the backward pass all-reduces along them, once for
    each call.

    Call this in every forward pass, and compute with the result on **every rank**, even if there
    are no rows or the slice is empty. Otherwise, that rank has no gradient, and the others wait for
    it in torch's collectives. Under ``torch.no_grad()``, you can initialize the result in place.

    Args:
        parameter: A ``DTensor`` with ``Shard`` and ``Replicate`` placements, or a plain tensor.
            FSDP2 must not manage it, so pass it to ``fully_shard(ignored_params=...)`` if it
            belongs to a sharded module.

    Returns:
        A plain tensor that shares the parameter's memory. Slices are those of ``torch.chunk``.
        With ``Shard(0)``, four ranks get 2, 2, 1 and 0 rows of a parameter of shape ``(5, ...)``.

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
            f"local_shard: expected Shard or Replicate placements, got {placements};"
            " call redistribute() first"
        )
    # Each copy computes one term of the gradient. The backward pass of redistribute() adds them up.
    grad_placements = [Partial() if x.is_replicate() else x for x in placements]
    local = sharded.redistribute(mesh, placements).to_local(grad_placements=grad_placements)
    if local.requires_grad and torch.is_grad_enabled():
        size = mesh.size()
        local.register_hook(lambda grad: None if grad is None else grad / size)
    return local
