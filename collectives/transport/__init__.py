"""Transports move bytes between ranks.

``host``       CPU tensors and control messages, over a private gloo backend
``same_host``  the same between ranks on one Linux host, over Unix sockets
``device``     accelerator tensors, over the user's process group (NCCL)
``simulator``  many ranks in one process
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from torch import Tensor

# All other tags are 31-bit hashes, which collide with these with a probability of about 1e-9.
HEADER_TAG = 0x7FFFFFF0
BARRIER_TAG = 0x7FFFFFF1
PROBE_TAG = 0x7FFFFFF2  # No message is ever sent with this tag.


class Message(NamedTuple):
    """A contiguous tensor to send or to receive into.

    Args:
        tensor: The send or receive buffer.
        peer: The group rank of the other process.
        tag: A number in ``[0, 2**31)`` that is the same on both ends.
        receive: ``True`` for a receive, ``False`` for a send.
        control: Whether the message belongs to the control plane, which always matches by tag.
    """

    tensor: Tensor
    peer: int
    tag: int
    receive: bool
    control: bool = False


class TransportTimeoutError(RuntimeError):
    """A message did not complete within the timeout."""


class ConnectionLostError(RuntimeError):
    """The connection to ``peer`` was closed."""

    def __init__(self, peer: int) -> None:
        super().__init__(f"the connection to rank {peer} was closed")
        self.peer = peer


class Work(Protocol):
    """A handle to messages in flight. It must be kept alive until ``wait`` returns."""

    def wait(self, timeout: timedelta) -> object:
        """Wait for the messages to complete. This may be called only once.

        Raises:
            TransportTimeoutError: The timeout expired.
            ConnectionLostError: The peer exited, or either end aborted.
        """
        ...


class PayloadTransport(Protocol):
    """Sends and receives tensors within one group.

    If ``tagged`` is true, sends and receives are matched by tag. Otherwise the k-th send to a peer
    matches that peer's k-th receive from this rank, as in NCCL.
    """

    tagged: bool

    def post(self, messages: Sequence[Message], description: object) -> Sequence[Work]:
        """Post all messages of one exchange.

        Args:
            messages: The sends and receives, in an order that both ends agree on.
            description: The exchange, for the simulator's deadlock reports.

        Returns:
            The handles to wait on, in order.
        """
        ...


class Transport(PayloadTransport, Protocol):
    """A transport that the library owns and may abort. It carries the control plane."""

    rank: int
    size: int

    def alive(self) -> bool:
        """Return whether the group still exists."""
        ...

    def abort(self) -> None:
        """Fail all pending and future waits. This may be called from any thread."""
        ...
