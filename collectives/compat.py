"""Drop-in replacements for widely copied communication helpers.

The ``neighbour_exchange*`` functions have the same names and signatures as the helpers in
open_clip's SigLIP loss. Unlike the originals, they don't mix up left and right with two ranks, they
work on a single rank even with gloo, and they raise an error if the ranks' calls don't match. As in
open_clip, only the ``_with_grad`` variants are differentiable. The others raise an error where the
originals would silently drop a gradient. Gradients follow the same rules as in
``collectives.functional``::

    from collectives.compat import neighbour_exchange_bidir_with_grad

    from_right, from_left = neighbour_exchange_bidir_with_grad(left, right, to_left, to_right)

As in the originals, ranks are **global** ranks and ``group`` defaults to the default process group.
A single process without a process group can exchange with itself as rank 0.
"""

from __future__ import annotations

from typing import cast

import torch
from torch import Tensor
from torch import distributed as dist
from torch.distributed import ProcessGroup

from ._group_exchanges import find_exchange
from ._operations.pytrees.send import send_trees
from ._protocol.plan import Plan, Transfer
from ._utils.compiler import specialize
from ._utils.reporting import rank_error
from .exchange import Exchange

__all__ = [
    "neighbour_exchange",
    "neighbour_exchange_bidir",
    "neighbour_exchange_bidir_with_grad",
    "neighbour_exchange_with_grad",
]


def neighbour_exchange(
    from_rank: int, to_rank: int, tensor: Tensor, group: ProcessGroup | None = None
) -> Tensor:
    """Send ``tensor`` to ``to_rank`` and return the tensor received from ``from_rank``.

    This function isn't differentiable, so it raises an error instead of dropping a gradient. Use
    :func:`neighbour_exchange_with_grad` if you need gradients.

    Args:
        from_rank: The global rank to receive from.
        to_rank: The global rank to send to.
        tensor: The tensor to send. It must have the same shape and dtype on all ranks.
        group: A process group that contains both ranks, or ``None`` for the default group.

    Raises:
        ArgumentError: A rank is not a member of the group, or a tensor requires grad and grad mode
            is enabled.
        ExchangeError: The communication failed.
    """
    _reject_lost_gradient("neighbour_exchange", group, tensor)
    with torch.no_grad():
        return neighbour_exchange_with_grad(from_rank, to_rank, tensor, group)


def neighbour_exchange_with_grad(
    from_rank: int, to_rank: int, tensor: Tensor, group: ProcessGroup | None = None
) -> Tensor:
    """Differentiable version of :func:`neighbour_exchange`."""
    exchange = find_exchange(group, tensor)
    destination = _group_rank(exchange, group, to_rank)
    source = _group_rank(exchange, group, from_rank)
    sends = (Transfer(destination),)
    receives = (Transfer(source),)
    plan = Plan("neighbour_exchange", sends, receives)
    (received,) = send_trees(exchange, plan, [tensor])
    return cast("Tensor", received)


def neighbour_exchange_bidir(
    left_rank: int,
    right_rank: int,
    tensor_to_left: Tensor,
    tensor_to_right: Tensor,
    group: ProcessGroup | None = None,
) -> tuple[Tensor, Tensor]:
    """Exchange tensors with both neighbors and return ``(from_right, from_left)``.

    ``from_right`` has the same shape and dtype as ``tensor_to_left``, and ``from_left`` matches
    ``tensor_to_right``. The neighbors must be consistent: each rank must be the ``right_rank`` of
    its ``left_rank``.

    This function isn't differentiable, so it raises an error instead of dropping a gradient. Use
    :func:`neighbour_exchange_bidir_with_grad` if you need gradients.

    Raises:
        ArgumentError: A rank is not a member of the group, or a tensor requires grad and grad mode
            is enabled.
        ExchangeError: The communication failed.
    """
    _reject_lost_gradient("neighbour_exchange_bidir", group, tensor_to_left, tensor_to_right)
    with torch.no_grad():
        return neighbour_exchange_bidir_with_grad(
            left_rank, right_rank, tensor_to_left, tensor_to_right, group
        )


def neighbour_exchange_bidir_with_grad(
    left_rank: int,
    right_rank: int,
    tensor_to_left: Tensor,
    tensor_to_right: Tensor,
    group: ProcessGroup | None = None,
) -> tuple[Tensor, Tensor]:
    """Differentiable version of :func:`neighbour_exchange_bidir`."""
    exchange = find_exchange(group, tensor_to_left, tensor_to_right)
    left = _group_rank(exchange, group, left_rank)
    right = _group_rank(exchange, group, right_rank)
    # Channel 0 carries the tensors moving left, so we receive on it from the right neighbor.
    sends = (Transfer(left, channel=0), Transfer(right, channel=1))
    receives = (Transfer(right, channel=0), Transfer(left, channel=1))
    plan = Plan("neighbour_exchange_bidir", sends, receives)
    from_right, from_left = send_trees(exchange, plan, [tensor_to_left, tensor_to_right])
    return from_right, from_left


# ---- helpers -------------------------------------------------------------------------------------


def _reject_lost_gradient(operation: str, group: ProcessGroup | None, *tensors: Tensor) -> None:
    """Raise if a tensor that requires grad is passed to a non-differentiable function."""
    if torch.is_grad_enabled() and any(x.requires_grad for x in tensors):
        raise rank_error(
            find_exchange(group, *tensors),
            operation,
            "this function isn't differentiable, but it got a tensor that requires grad",
            f"To get the receiving rank's gradient, use {operation}_with_grad; to keep dropping it,"
            " as open_clip's function does, detach the tensor.",
        )


def _group_rank(exchange: Exchange, group: ProcessGroup | None, rank: int) -> int:
    """Translate a global rank into a group rank."""
    rank = specialize(rank)
    members = list(range(exchange.size)) if group is None else dist.get_process_group_ranks(group)
    if rank not in members:
        shown = ", ".join(map(str, members[:16]))
        if len(members) > 16:
            shown += ", ..."
        raise rank_error(
            exchange,
            "neighbour_exchange",
            f"expected the global rank of a group member ({shown}), got {rank}",
            "To convert a group rank to a global rank, use dist.get_global_rank().",
        )
    return members.index(rank)
