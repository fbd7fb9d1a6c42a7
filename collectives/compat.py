"""Drop-in replacements for widely copied communication helpers.

The ``neighbour_exchange*`` functions have the names and signatures of those in open_clip's SigLIP
loss. Unlike the originals, they are correct at world sizes 1 and 2, and with :func:`join` they do
not hang when a rank's loss ignores a received tensor::

    from collectives.compat import join, neighbour_exchange_bidir_with_grad

    from_right, from_left = neighbour_exchange_bidir_with_grad(left, right, to_left, to_right)
    ...
    join(loss).backward()

``RingComm`` replaces the class of that name in ring-flash-attention and long-context-attention.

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
from .errors import ArgumentError, ExchangeError
from .exchange import Exchange
from .operations.p2p import start_trees
from .runtime.bind import GroupAdapter, GroupOrFunction, default_group
from .topology import Graph

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

    from .operations.pending import Pending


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
    to, source = (_group_rank(exchange, group, rank) for rank in (to_rank, from_rank))
    plan = Plan("neighbour_exchange", (Transfer(to),), (Transfer(source),))
    return communicate(exchange, plan, [tensor])[0]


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
    left, right = (_group_rank(exchange, group, rank) for rank in (left_rank, right_rank))
    sends = (Transfer(left, 0), Transfer(right, 1))
    plan = Plan("neighbour_exchange_bidir", sends, (Transfer(right, 0), Transfer(left, 1)))
    from_right, from_left = communicate(exchange, plan, [tensor_to_left, tensor_to_right])
    return from_right, from_left


def join(loss: Tensor, group: ProcessGroup | None = None) -> Tensor:
    """Attach the group's exchanges to ``loss`` before ``backward()``. See ``Exchange.join``."""
    exchange = _exchange_for(_weak(group or default_group()), loss.device)
    joined = exchange.join(loss)
    if joined.requires_grad or not torch.is_grad_enabled():
        return joined
    token = exchange._communicator.order.root_token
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


class RingComm:
    """Sends tensors to the next rank of a ring with ``send_recv``, ``commit`` and ``wait``.

    This class is not differentiable. It is meant for existing ``autograd.Function`` subclasses that
    implement their own backward; new code should use ``Exchange.ring_pass``. Unlike the original,
    it supports world size 1 and non-contiguous tensors, and detects mismatched calls.

    Args:
        process_group: The group that forms the ring, or ``None`` for the default group.

    Attributes:
        rank: The rank of this process in the group.
        world_size: The size of the group.
        send_rank: The global rank of the next process in the ring.
        recv_rank: The global rank of the previous process in the ring.

    Raises:
        ContextError: This process is not a member of the group, or the group was destroyed.

    Example:
        >>> comm = RingComm()  # Without a process group, the ring has one rank.
        >>> key, value = torch.ones(2), torch.zeros(2)
        >>> next_key, next_value = comm.send_recv_kv(key, value)
        >>> # Computation on key and value can overlap with the transfer here.
        >>> comm.wait()
        >>> next_key
        tensor([1., 1.])

    Source: ring_flash_attn/utils.py and yunchang/ring/utils.py.
    """

    def __init__(self, process_group: ProcessGroup | None = None) -> None:
        self._group = process_group or default_group()
        context = GroupAdapter(_weak(self._group), None).context()
        self.rank, self.world_size = context.rank, context.size
        self._next, self._previous = (self.rank + 1) % context.size, (self.rank - 1) % context.size
        members = _global_ranks(self._group)
        self.send_rank, self.recv_rank = members[self._next], members[self._previous]
        self._rank_label = f"(rank {self.rank} of {self.world_size})"
        self._sends: list[Tensor] = []
        self._buffers: list[Tensor] = []
        self._pending: Pending[Any] | None = None

    def send_recv(self, to_send: Tensor, recv_tensor: Tensor | None = None) -> Tensor:
        """Queue a tensor to be sent by :meth:`commit`.

        Args:
            to_send: A tensor with the same shape and dtype on all ranks. It must not be modified
                before :meth:`wait`.
            recv_tensor: An optional receive buffer, which must not also be sent.

        Returns:
            The receive buffer, which holds the previous rank's tensor after :meth:`wait`.
        """
        self._check_not_in_flight("send_recv")
        _warn_if_detaching("RingComm.send_recv", "Exchange.ring_pass", self._group, to_send)
        if recv_tensor is None:
            recv_tensor = torch.empty(to_send.shape, dtype=to_send.dtype, device=to_send.device)
        self._sends.append(to_send)
        self._buffers.append(recv_tensor)
        return recv_tensor

    def commit(self) -> None:
        """Start the queued transfers. Every rank must have queued the same number of tensors.

        Raises:
            ArgumentError: A tensor or receive buffer is invalid.
            ExchangeError: The queue is empty, or the previous commit is still in flight.
        """
        self._check_not_in_flight("commit")
        if not self._sends:
            raise ExchangeError(
                f"RingComm.commit: nothing is queued {self._rank_label}; call send_recv first"
            )
        sends, buffers, self._sends, self._buffers = self._sends, self._buffers, [], []
        exchange = _exchange_for(_weak(self._group), sends[0].device)
        plan = Plan("RingComm", (Transfer(self._next),), (Transfer(self._previous),))
        with torch.no_grad():
            self._pending = start_trees(exchange, plan, [sends], [buffers], [buffers])

    def wait(self) -> None:
        """Block until the committed transfers are complete.

        Raises:
            ExchangeError: The communication failed, or nothing was committed.
        """
        pending, self._pending = self._pending, None
        if pending is None:
            raise ExchangeError(
                f"RingComm.wait: nothing is in flight {self._rank_label}; call commit first"
            )
        with torch.no_grad():
            pending.wait()

    def send_recv_kv(
        self,
        k: Tensor,
        v: Tensor,
        k_buffer: Tensor | None = None,
        v_buffer: Tensor | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Call :meth:`send_recv` for a key and a value, and then :meth:`commit`."""
        next_k, next_v = self.send_recv(k, k_buffer), self.send_recv(v, v_buffer)
        self.commit()
        return next_k, next_v

    def _check_not_in_flight(self, method: str) -> None:
        if self._pending is not None:
            raise ExchangeError(
                f"RingComm.{method}: the previous commit is in flight {self._rank_label}; call"
                " wait() first"
            )


# ---- helpers -------------------------------------------------------------------------------------


def _warn_if_detaching(
    operation: str, alternative: str, group: ProcessGroup | None, *tensors: Tensor
) -> None:
    """Warn if a call that is not differentiable receives a tensor that expects a gradient."""
    if torch.is_grad_enabled() and any(x.requires_grad for x in tensors):
        context = GroupAdapter(_weak(group or default_group()), None).context()
        warnings.warn(
            f"{operation} is not differentiable, but a tensor requires grad (rank {context.rank} of"
            f" {context.size}), so it will get no gradient from the rank that receives it; use"
            f" {alternative}, or detach the tensor if that is intended",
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
        shown = ", ".join(map(str, members[:16])) + ", ..." * (len(members) > 16)
        raise ArgumentError(
            f"neighbour_exchange: expected the global rank of a group member ({shown}), got {rank}"
            f" {exchange._communicator.here}; see dist.get_global_rank()"
        )
    return members.index(rank)
