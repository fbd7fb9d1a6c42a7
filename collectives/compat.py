"""Drop-in names for code that comes from elsewhere: the same signatures, right at every size.

``neighbour_exchange...``  the functions that people copy from open_clip's SigLIP loss. The
originals swap the two sides on two ranks, fail on one, and leave a rank waiting whose loss does not
use what arrives::

    from collectives.compat import join, neighbour_exchange_bidir_with_grad

    from_right, from_left = neighbour_exchange_bidir_with_grad(left, right, to_left, to_right)
    ...
    join(loss).backward()

``RingComm``  the class of ring-attention code (ring-flash-attention, long-context-attention)

Ranks are **global** ranks, as there; ``group`` defaults to the default process group. Without a
process group only a process that is alone may exchange, with itself (rank 0).
"""

from __future__ import annotations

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
from .runtime.bind import GroupChoice, bind_torch, default_group
from .topology import Graph

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

    from .operations.pending import Pending
    from .runtime.context import Context


def neighbour_exchange(
    from_rank: int, to_rank: int, tensor: Tensor, group: ProcessGroup | None = None
) -> Tensor:
    """Send ``tensor`` to ``to_rank`` and return what ``from_rank`` sent.

    No gradient flows: for that there is :func:`neighbour_exchange_with_grad`.

    Args:
        from_rank: Global rank.
        to_rank: Global rank.
        tensor: What to send; the same shape and data type on all ranks.
        group: Both ranks are members; None: the default group.

    Raises:
        ArgumentError: There is no such rank in the group.
        ExchangeError: The exchange failed; the text says why.
    """
    with torch.no_grad():
        return neighbour_exchange_with_grad(from_rank, to_rank, tensor, group)


def neighbour_exchange_with_grad(
    from_rank: int, to_rank: int, tensor: Tensor, group: ProcessGroup | None = None
) -> Tensor:
    """Do :func:`neighbour_exchange`, differentiably; :func:`join` the loss."""
    exchange = _exchange_over(group or default_group(), tensor.device)
    to, source = (_member(exchange, group, rank) for rank in (to_rank, from_rank))
    plan = Plan("neighbour_exchange", (Transfer(to),), (Transfer(source),))
    return communicate(exchange, plan, [tensor])[0]


def neighbour_exchange_bidir(
    left_rank: int,
    right_rank: int,
    tensor_to_left: Tensor,
    tensor_to_right: Tensor,
    group: ProcessGroup | None = None,
) -> tuple[Tensor, Tensor]:
    """Exchange with both neighbors; return ``(from_right, from_left)``, as open_clip does.

    No gradient flows: for that there is :func:`neighbour_exchange_bidir_with_grad`. ``from_right``
    is expected like ``tensor_to_left``, ``from_left`` like ``tensor_to_right``. The neighbors need
    not be those of a ring, but must agree: this rank is the ``right_rank`` of its ``left_rank``.

    Raises:
        ArgumentError: There is no such rank in the group.
        ExchangeError: The exchange failed; the text says why.
    """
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
    """Do :func:`neighbour_exchange_bidir`, differentiably; :func:`join` the loss."""
    exchange = _exchange_over(group or default_group(), tensor_to_left.device)
    left, right = (_member(exchange, group, rank) for rank in (left_rank, right_rank))
    sends = (Transfer(left, 0), Transfer(right, 1))
    plan = Plan("neighbour_exchange_bidir", sends, (Transfer(right, 0), Transfer(left, 1)))
    from_right, from_left = communicate(exchange, plan, [tensor_to_left, tensor_to_right])
    return from_right, from_left


def join(loss: Tensor, group: ProcessGroup | None = None) -> Tensor:
    """Tie all exchanges of the group to ``loss``, before ``backward()``: see ``Exchange.join``."""
    exchange = _exchange_over(group or default_group(), loss.device)
    joined = exchange.join(loss)
    if joined.requires_grad or not torch.is_grad_enabled():
        return joined
    first = exchange.communicator.order.root_token
    return cast("Tensor", _WithoutGradient.apply(joined, first))  # type: ignore[no-untyped-call]


class _WithoutGradient(torch.autograd.Function):
    """Raises in backward, where torch would say that the loss does not require grad."""

    @staticmethod
    def forward(_: Any, loss: Tensor, *__: Tensor) -> Tensor:
        return loss.view_as(loss)

    @staticmethod
    def backward(*_: Any) -> Any:
        raise ArgumentError(
            "backward: nothing that this loss was computed from needs a gradient. What"
            " neighbour_exchange and neighbour_exchange_bidir return carries none: use"
            " neighbour_exchange_with_grad or neighbour_exchange_bidir_with_grad"
        )


class RingComm:
    """Passes tensors to the next rank of a ring, in three steps: send_recv, commit, wait.

    For hand-written ``autograd.Function`` classes with a backward of their own: nothing here is
    differentiable. New code is shorter, and differentiable, with ``Exchange.ring_pass``. Unlike the
    original it works on one rank and with strided tensors, and ranks that disagree get an error.

    Args:
        process_group: Whose ranks form the ring, in the group's order; None: the default group.

    Attributes:
        rank: The rank of this process in the group.
        world_size: Number of ranks of the group.
        send_rank: Global rank of the next rank, which gets what this one sends.
        recv_rank: Global rank of the one before.

    Raises:
        ContextError: This process is not in the group, or the group is gone.

    Example:
        >>> comm = RingComm()  # a process without a group: a ring of one
        >>> key, value = torch.ones(2), torch.zeros(2)
        >>> next_key, next_value = comm.send_recv_kv(key, value)
        >>> # ... compute with key and value, while the next ones are on their way
        >>> comm.wait()
        >>> next_key
        tensor([1., 1.])

    Source: ring_flash_attn/utils.py and yunchang/ring/utils.py, which are alike.
    """

    def __init__(self, process_group: ProcessGroup | None = None) -> None:
        self._group = process_group or default_group()
        context = _Adapter(self._group, None).context()
        self.rank, self.world_size = context.rank, context.size
        self._next, self._last = (self.rank + 1) % context.size, (self.rank - 1) % context.size
        members = _members(self._group)
        self.send_rank, self.recv_rank = members[self._next], members[self._last]
        self._here = f"(rank {self.rank} of {self.world_size})"
        self._sends: list[Tensor] = []
        self._buffers: list[Tensor] = []
        self._pending: Pending[Any] | None = None

    def send_recv(self, to_send: Tensor, recv_tensor: Tensor | None = None) -> Tensor:
        """Note a tensor that is to be sent by :meth:`commit`.

        Args:
            to_send: Of the same shape and data type on all ranks; not to be written to before
                :meth:`wait`.
            recv_tensor: What to receive into, which must not be sent as well; None: a new tensor.

        Returns:
            What will hold the tensor of the rank before, after :meth:`wait`.
        """
        self._refuse_while_under_way("send_recv")
        if recv_tensor is None:
            recv_tensor = torch.empty(to_send.shape, dtype=to_send.dtype, device=to_send.device)
        self._sends.append(to_send)
        self._buffers.append(recv_tensor)
        return recv_tensor

    def commit(self) -> None:
        """Start to send and receive all that was noted; every rank must, with as many tensors.

        Raises:
            ArgumentError: A tensor that cannot be sent or received into.
            ExchangeError: Nothing was noted, or it was called twice.
        """
        self._refuse_while_under_way("commit")
        if not self._sends:
            raise ExchangeError(
                f"RingComm.commit: there is nothing to send {self._here}; call send_recv before"
            )
        sends, buffers, self._sends, self._buffers = self._sends, self._buffers, [], []
        exchange = _exchange_over(self._group, sends[0].device)
        plan = Plan("RingComm", (Transfer(self._next),), (Transfer(self._last),))
        with torch.no_grad():
            self._pending = start_trees(exchange, plan, [sends], [buffers], [buffers])

    def wait(self) -> None:
        """Wait until all that was committed has been sent and received.

        Raises:
            ExchangeError: It did not succeed, or nothing was committed.
        """
        pending, self._pending = self._pending, None
        if pending is None:
            raise ExchangeError(
                f"RingComm.wait: nothing is on its way {self._here}; call commit before"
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
        """Send a key and a value at once: :meth:`send_recv` for each, and :meth:`commit`."""
        next_k, next_v = self.send_recv(k, k_buffer), self.send_recv(v, v_buffer)
        self.commit()
        return next_k, next_v

    def _refuse_while_under_way(self, method: str) -> None:
        if self._pending is not None:
            raise ExchangeError(
                f"RingComm.{method}: what was committed is still on its way {self._here}; call"
                " wait() before"
            )


# ---- the Exchange behind them --------------------------------------------------------------------


class _Adapter:
    def __init__(self, group: ProcessGroup | None, device: torch.device | None) -> None:
        self._choice, self._device = GroupChoice(group), device

    def context(self) -> Context:
        hint = "call torch.distributed.init_process_group() before"
        return bind_torch(self._choice, "script", hint, device=self._device)


@lru_cache(maxsize=8)  # few, because an Exchange keeps its group alive
def _exchange_over(group: ProcessGroup | None, device: torch.device) -> Exchange:
    """Return the Exchange that all calls over a group share."""
    return Exchange(lambda size: Graph(size, ()), _Adapter(group, device), name="compat")


def _members(group: ProcessGroup | None) -> list[int]:
    """Return the global ranks of a group, in its own order."""
    return [0] if group is None else dist.get_process_group_ranks(group)


def _member(exchange: Exchange, group: ProcessGroup | None, rank: int) -> int:
    """Translate a global rank into a rank of the group."""
    members = _members(group or default_group())
    if rank not in members:
        shown = ", ".join(map(str, members[:16])) + ", ..." * (len(members) > 16)
        raise ArgumentError(
            f"neighbour_exchange: expected a global rank of the group ({shown}), got {rank}"
            f" {exchange.communicator.here}; on a ring of n: (rank - 1) % n and (rank + 1) % n"
        )
    return members.index(rank)
