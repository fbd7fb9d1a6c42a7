"""Defines the records that a rank shares about its status, its exit and a failure."""

from __future__ import annotations

from typing import NamedTuple

from .._protocol.description import CallPosition, Description, describe
from .._protocol.diagnosis import hint_for_missing_rank
from .._protocol.records import error_class
from ..errors import CollectivesError, ExchangeError


class Cause(NamedTuple):
    """The root cause of a group's failure.

    Args:
        error_type: The name of the exception class to raise.
        rank: The rank that detected the cause.
        text: The message that all ranks report.
        broken_link: The rank that sent a status probe, and the rank that didn't reply.
        is_rank_lost: See :class:`~collectives.errors.ExchangeError`.
    """

    error_type: str
    rank: int
    text: str
    broken_link: tuple[int, int] | None = None
    is_rank_lost: bool = False

    @classmethod
    def from_error(cls, error: Exception, rank: int) -> Cause:
        """Build a cause from an exception that an exchange raised on ``rank``."""
        if isinstance(error, CollectivesError):
            is_rank_lost = isinstance(error, ExchangeError) and error.is_rank_lost
            return cls(type(error).__name__, rank, str(error), is_rank_lost=is_rank_lost)
        return cls("ExchangeError", rank, describe(error))

    @property
    def summary(self) -> str:
        """The first line of the message, without the trailing period."""
        first_line, _, _ = self.text.partition("\n")
        return first_line.removesuffix(".")

    @property
    def brief(self) -> str:
        """The message, minus the indented list of calls at the end of a mismatch report."""
        if self.error_type != "ExchangeMismatch":
            return self.text
        return self.text.partition("\n    ")[0]

    def to_error(self, message: str) -> CollectivesError:
        """Return an exception of this cause's type, with the given message."""
        kind = error_class(self.error_type)
        if issubclass(kind, ExchangeError):
            return kind(message, is_rank_lost=self.is_rank_lost)
        return kind(message)


class ExitReason(NamedTuple):
    """The reason a rank stopped running exchanges.

    Args:
        text: What the rank did, worded to follow "rank 3", e.g. "raised ValueError".
        num_exchanges: How many exchanges the rank had run by then.
        is_error: Whether this reason is enough to explain a peer's error. If so, we omit the hint
            about mismatched calls, which would be misleading.
    """

    text: str
    num_exchanges: int
    is_error: bool = False

    def __str__(self) -> str:
        plural = "" if self.num_exchanges == 1 else "s"
        return f"{self.text} after {self.num_exchanges} exchange{plural}"


class Status(NamedTuple):
    """The state that a rank publishes about itself. Its size is bounded for any number of peers.

    Args:
        exchange: The exchange the rank is blocked in, or its latest exchange if it isn't blocked.
        description: That exchange's description.
        position: Where in the training loop that exchange ran.
        peer: The rank it's waiting for, if any. The next three fields come from ``Wait``.
        in_stream: Whether only the rank's stream is waiting for the peer, rather than its host.
        blocks: The ID of another rank's wait (see :meth:`edge`) that can't finish until this rank
            stops waiting.
        exit_reason: Why the rank exited the group, if it has.
        has_closed: Whether the rank has closed an Exchange.
        signal: A signal that the rank just received. The rank may be blocked in its handler.
        broken_link: The broken link that this rank is stuck behind, if any. See :class:`Cause`.
            The deadlock detector fills this in, along with ``in_stream`` and ``blocks``.
    """

    exchange: str = ""
    description: Description = Description()
    position: CallPosition = CallPosition()
    peer: int | None = None
    sequence_number: int = 0
    payload: bool = False
    previous: int = 0
    in_stream: bool = False
    blocks: str = ""
    exit_reason: ExitReason | None = None
    has_closed: bool = False
    signal: str = ""
    broken_link: tuple[int, int] | None = None

    def edge(self, rank: int) -> str:
        """Return a unique ID for the wait in this status, which was published by ``rank``."""
        return f"{rank} {self.peer} {self.sequence_number} {self.payload}"

    def describe_exited_peer(self, rank: int, reason: ExitReason) -> str:
        """Explain that ``rank`` would wait forever because its peer exited for ``reason``."""
        text = f"rank {self.peer} {reason}, but rank {rank} is waiting for it in {self.exchange}"
        if reason.is_error:
            return text
        return f"{text}.\n{hint_for_missing_rank(self.description, self.position)}"


class PublishedStatus(NamedTuple):
    """A rank and the status it published."""

    rank: int
    status: Status
