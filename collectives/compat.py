"""Drop-in replacements for widely copied communication helpers.

The ``neighbour_exchange*`` functions have the names and signatures of those in open_clip's SigLIP
loss. Unlike the originals, they are correct at world sizes 1 and 2, and with :func:`join` they do
not hang when a rank's loss ignores a received tensor::

    from collectives.compat import join, neighbour_exchange_bidir_with_grad

    from_right, from_left = neighbour_exchange_bidir_with_grad(left, right, to_left, to_right)
    ...
    join(loss).backward()

Under a Lightning Trainer with DDP, the loss is joined automatically.

As in the originals, ranks are **global** ranks and ``group`` defaults to the default process group.
A single process without a process group can exchange with itself as rank 0.
"""

from __future__ import annotations

import warnings
import weakref
from functools import lru_cache
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor
from torch import distributed as dist

from .autograd.communicate import communicate
from .engine.plan import Plan, Transfer
from .errors import ArgumentError
from .exchange import Exchange
from .runtime.bind import GroupAdapter, GroupOrFunction, default_group, is_lightning_module
from .topology import Graph
from .utils.reporting import at_rank, rank_error
from .utils.torch_internals import active_ddp

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

__all__ = [
    "join",
    "neighbour_exchange",
    "neighbour_exchange_bidir",
    "neighbour_exchange_bidir_with_grad",
    "neighbour_exchange_with_grad",
]


def neighbour_exchange(
    from_rank: int, to_rank: int, tensor: Tensor, group: ProcessGroup | None = None
) -> Tensor:
    """Send ``tensor`` to ``to_rank`` and return the tensor received from ``from_rank``.

    This function is not differentiable, and warns if that drops a gradient; see
    :func:`neighbour_exchange_with_grad`.

    Args:
        from_rank: The global rank to receive from.
        to_rank: The global rank to send to.
        tensor: The tensor to send. It must have the same shape and dtype on all ranks.
        group: A process group that contains both ranks, or ``None`` for the default group.

    Raises:
        ArgumentError: A rank is not a member of the group.
        ExchangeError: The communication failed.
    """
    _warn_if_detaching("neighbour_exchange", "neighbour_exchange_with_grad", group, tensor)
    with torch.no_grad():
        return neighbour_exchange_with_grad(from_rank, to_rank, tensor, group)


def neighbour_exchange_with_grad(
    from_rank: int, to_rank: int, tensor: Tensor, group: ProcessGroup | None = None
) -> Tensor:
    """Differentiable version of :func:`neighbour_exchange`. Pass the loss to :func:`join`."""
    exchange = _exchange_for(_weak(group or default_group()), tensor.device)
    _join_under_trainer(exchange)
    destination = _group_rank(exchange, group, to_rank)
    source = _group_rank(exchange, group, from_rank)
    sends = (Transfer(destination),)
    receives = (Transfer(source),)
    plan = Plan("neighbour_exchange", sends, receives)
    return communicate(exchange.endpoint, plan, [tensor])[0]


def neighbour_exchange_bidir(
    left_rank: int,
    right_rank: int,
    tensor_to_left: Tensor,
    tensor_to_right: Tensor,
    group: ProcessGroup | None = None,
) -> tuple[Tensor, Tensor]:
    """Exchange tensors with both neighbors and return ``(from_right, from_left)``.

    ``from_right`` has the shape and dtype of ``tensor_to_left``, and ``from_left`` those of
    ``tensor_to_right``. Each rank must be the ``right_rank`` of its ``left_rank``. This function is
    not differentiable, and warns if that drops a gradient; see
    :func:`neighbour_exchange_bidir_with_grad`.

    Raises:
        ArgumentError: A rank is not a member of the group.
        ExchangeError: The communication failed.
    """
    name = "neighbour_exchange_bidir"
    _warn_if_detaching(name, f"{name}_with_grad", group, tensor_to_left, tensor_to_right)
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
    """Differentiable version of :func:`neighbour_exchange_bidir`. Pass the loss to :func:`join`."""
    exchange = _exchange_for(_weak(group or default_group()), tensor_to_left.device)
    _join_under_trainer(exchange)
    left = _group_rank(exchange, group, left_rank)
    right = _group_rank(exchange, group, right_rank)
    # What travels to the left is on channel 0, and arrives from the right.
    sends = (Transfer(left, channel=0), Transfer(right, channel=1))
    receives = (Transfer(right, channel=0), Transfer(left, channel=1))
    plan = Plan("neighbour_exchange_bidir", sends, receives)
    from_right, from_left = communicate(exchange.endpoint, plan, [tensor_to_left, tensor_to_right])
    return from_right, from_left


def join(loss: Tensor, group: ProcessGroup | None = None) -> Tensor:
    """Attach the group's exchanges to ``loss`` before ``backward()``. See ``Exchange.join``."""
    exchange = _exchange_for(_weak(group or default_group()), loss.device)
    joined = exchange.join(loss)
    if joined.requires_grad or not torch.is_grad_enabled():
        return joined
    token = exchange.endpoint.communicator.order.root_token
    return cast("Tensor", _RaiseInBackward.apply(joined, token))  # type: ignore[no-untyped-call]


class _RaiseInBackward(torch.autograd.Function):
    """Replaces torch's "does not require grad" error with one that names the likely cause."""

    @staticmethod
    def forward(_: Any, loss: Tensor, *__: Tensor) -> Tensor:
        return loss.view_as(loss)

    @staticmethod
    def backward(*_: Any) -> Any:
        raise ArgumentError(
            "backward: the loss does not require grad. neighbour_exchange and"
            " neighbour_exchange_bidir are not differentiable; use"
            " neighbour_exchange_with_grad or neighbour_exchange_bidir_with_grad"
        )


# ---- helpers -------------------------------------------------------------------------------------


def _join_under_trainer(exchange: Exchange) -> None:
    """Have the loss joined if DDP is running the ``training_step`` of a LightningModule."""
    if torch.compiler.is_dynamo_compiling() or not torch.is_grad_enabled():
        return
    ddp = active_ddp()
    if ddp is None or not is_lightning_module(ddp.module):
        return
    # This module stands in for the user's code, which would choose this adapter.
    from .adapters.lightning_callback import find_trainer, install_callback

    trainer = find_trainer(ddp.module)
    if trainer is None or trainer.state.status != "running":
        return
    callback = install_callback(trainer)
    callback.tracker.track(exchange)
    if exchange.size == trainer.world_size:  # The first exchange of a group takes all its ranks.
        callback.start_late(trainer)


def _warn_if_detaching(
    operation: str, alternative: str, group: ProcessGroup | None, *tensors: Tensor
) -> None:
    """Warn if a call that is not differentiable receives a tensor that expects a gradient."""
    if torch.is_grad_enabled() and any(x.requires_grad for x in tensors):
        context = GroupAdapter(_weak(group or default_group()), None).context()
        warnings.warn(
            f"{operation} is not differentiable, but a tensor requires grad {at_rank(context)}, so"
            f" it will get no gradient from the rank that receives it; use {alternative}, or"
            " detach the tensor if that is intended",
            stacklevel=3,
        )


def _weak(group: ProcessGroup | None) -> GroupOrFunction | None:
    """Return a weak reference, so that the cache below does not keep a destroyed group alive."""
    # On ranks outside the group, new_group() returns an integer instead.
    return weakref.ref(group) if isinstance(group, dist.ProcessGroup) else group


@lru_cache(maxsize=8)  # Creating an Exchange costs several times as much as a small message.
def _exchange_for(group: GroupOrFunction | None, device: torch.device) -> Exchange:
    return Exchange(lambda size: Graph(size, ()), GroupAdapter(group, device), name="compat")


def _global_ranks(group: ProcessGroup | None) -> list[int]:
    """Return the global ranks of a process group, ordered by group rank."""
    return [0] if group is None else dist.get_process_group_ranks(group)


def _group_rank(exchange: Exchange, group: ProcessGroup | None, rank: int) -> int:
    """Translate a global rank into a group rank."""
    members = _global_ranks(group or default_group())
    if rank not in members:
        shown = ", ".join(map(str, members[:16]))
        if len(members) > 16:
            shown += ", ..."
        raise rank_error(
            exchange,
            "neighbour_exchange",
            f"expected the global rank of a group member ({shown}), got {rank}",
            "see dist.get_global_rank()",
        )
    return members.index(rank)
