"""Explains stalled exchanges, and shares the first cause of a failure with all ranks.

Envelopes reveal a mismatch between two ranks that address each other. What remains is a rank that
waits for an envelope that will never be sent, because its peer has left, has closed the Exchange,
or is itself waiting, in a cycle. Only that peer can tell this from being late, so the waiting rank
asks it, through these keys of the store:

``status/<rank>``  What a rank is doing. It is written after a second without progress.
``left/<rank>``    A rank that waits for this one, which has left or has closed an Exchange.
``cycle/<rank>``   A rank that waits for this one, in what looks like a cycle.
``stream/<rank>``  The latest ranks to hold back a payload for which this rank's stream may wait.
``cause``          Why the group has failed. The first rank to write it wins.

A store whose host is suspended blocks its clients indefinitely, so other threads access it only
through ``_try_store``.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from .. import errors
from ..errors import CollectivesError
from ..transport import ConnectionLostError, TransportTimeoutError
from ..utils.settings import stall_seconds
from ..utils.timeouts import CallTimeoutError, call_with_timeout
from .description import Description, Label, describe, digest, format_ranks
from .diagnosis import Side, diagnose, remedy_for_absence
from .envelope import truncate

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

_log = logging.getLogger("collectives")
T = TypeVar("T")

WATCHDOG_THREAD = "collectives-watchdog"
_READERS = "cause/readers"  # The rendezvous has keys of its own under the same prefix.
_MAX_HOPS = 64  # The most statuses that a rank follows, and thus the longest cycle that is found.
_MAX_HELD_BACK = 8  # The most peers that a stalled rank tells of payloads that it holds back.
_MAX_HOLDERS = 8  # The most ranks that are remembered to hold back payloads from one rank.
_MAX_TEXT_LENGTH = 300
_STORE_DOWN = "the store is down"
_HANDLER_BLOCKED = "and its handler may be blocked"
# The reasons to leave that are causes in themselves, so that advice about the calls would mislead.
_FAILURES = ("raised", "aborted", "was interrupted")

# All durations are in seconds.
_POLL_INTERVAL = 0.25
_MAX_POLL_INTERVAL = 2.0
# Seconds after which a wait is logged. They grow in proportion to a timeout above the usual one.
_WARN_AFTER = (10.0, 60.0)
_USUAL_TIMEOUT = 300.0
_STORE_TIMEOUT = 1.5
# How long the last messages of a rank that has left, and no longer answers, may take to arrive.
_DELIVERY_TIMEOUT = 5.0
# How long rank 0 keeps the store alive so that all ranks can read the cause. The first delays an
# exception. The second delays only the exit, so it can cover a peer's stall and polling intervals.
_LINGER = 1.5
_LINGER_AT_EXIT = 5.0


class Cause(NamedTuple):
    """The root cause of a group's failure.

    Args:
        error_type: The name of the exception class to raise.
        rank: The rank that found the cause.
        text: The message that all ranks report.
    """

    error_type: str
    rank: int
    text: str

    @classmethod
    def from_error(cls, error: Exception, rank: int) -> Cause:
        """Return the cause for an exception that an exchange has raised on ``rank``."""
        if isinstance(error, CollectivesError):
            return cls(type(error).__name__, rank, str(error))
        return cls("ExchangeError", rank, describe(error))

    @property
    def exception_type(self) -> type[CollectivesError]:
        """The exception class to raise."""
        kind: type[CollectivesError] = getattr(errors, self.error_type)
        return kind


class Wait(NamedTuple):
    """What a rank is blocked on.

    Args:
        label: The exchange.
        since: The ``time.monotonic()`` value at which the exchange began to block.
        peer: The rank that it waits for, or ``None`` while a transport is being set up.
        sequence_number: The sequence number of the exchange with that peer.
        payload: Whether it waits for the payload, as opposed to the envelope.
        previous: The sequence number of the same Exchange's previous use with that peer.
        timeout: The timeout of the exchange in seconds.
    """

    label: Label
    since: float
    peer: int | None = None
    sequence_number: int = 0
    payload: bool = False
    previous: int = 0
    timeout: float = _USUAL_TIMEOUT

    def warnings_due(self, seconds: float) -> int:
        """Return how many warnings a wait of this length deserves."""
        patience = max(1.0, self.timeout / _USUAL_TIMEOUT)
        return sum(seconds > patience * after for after in _WARN_AFTER)


class Progress:
    """How far a rank has come. The exchanging thread writes this, and the watchdog reads it.

    Args:
        has_streams: Whether streams wait for payloads, and can block the host outside an exchange.

    Attributes:
        count: The number of exchanges so far, without those that return their gradients.
        latest: The exchange that was started last.
        wait: What the rank is blocked on.
        envelopes: For each peer, the sequence number of the last envelope sent to it.
        payloads: For each peer, that of the last exchange that has received all its envelopes.
        closed: The last sequence numbers of each of the most recently closed Exchanges. A peer's
            counterpart of an Exchange is the one that has the same number.
        signal: The name of the last signal that the process has received, and ``count`` then.
    """

    def __init__(self, *, has_streams: bool = False) -> None:
        self.has_streams = has_streams
        self.count = 0
        self.latest: Label | None = None
        self.wait: Wait | None = None
        self.envelopes: dict[int, int] = {}
        self.payloads: dict[int, int] = {}
        self.closed: deque[Mapping[int, int]] = deque(maxlen=64)
        self.signal = ("", 0)


class Status(NamedTuple):
    """What a rank publishes about itself. Its size is bounded, whatever the number of peers.

    Args:
        exchange: The exchange that the rank is blocked in or, if it is not, its latest one.
        description: The description of that exchange.
        peer: The rank that it waits for, if any. The next three fields are those of ``Wait``.
        in_stream: Whether it is only the rank's stream that waits for the peer.
        blocks: The :meth:`edge` of a rank whose wait cannot end before this rank's does.
        exit_reason: Why the rank has left the group, or "".
        has_closed: Whether the rank has closed an Exchange.
        signal: A signal that the rank has just received. Its handler may be what blocks it.
    """

    exchange: str = ""
    description: Description = Description()
    peer: int | None = None
    sequence_number: int = 0
    payload: bool = False
    previous: int = 0
    in_stream: bool = False
    blocks: str = ""
    exit_reason: str = ""
    has_closed: bool = False
    signal: str = ""

    def edge(self, rank: int) -> str:
        """Return a name for this wait of ``rank`` that no other wait has."""
        return f"{rank} {self.peer} {self.sequence_number} {self.payload}"


class Watchdog:
    """Monitors the exchanges of one communicator.

    Args:
        rank: The rank of this process.
        size: The number of ranks.
        progress: The progress of this rank.
        store: A store reserved for this communicator.
        on_failure: Called by :meth:`poll` with the cause, to end this rank's wait.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        progress: Progress,
        store: Store,
        on_failure: Callable[[Cause], None],
    ) -> None:
        self._rank, self._size, self._progress = rank, size, progress
        self._store, self._on_failure = store, on_failure
        self._store_unresponsive = self._has_read_cause = False
        self._exit_reason = ""
        self._published, self._publish_lock = Status(), threading.Lock()
        self._activity: object = None  # The exchange and the wait that the last poll saw.
        self._quiet_since = self._next_poll = 0.0
        self._peer_left_at: float | None = None
        self._warnings = 0  # The number of warnings logged for the current stall.
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, alive: Callable[[], bool], on_destroyed: Callable[[], None]) -> None:
        """Poll on a thread, which calls ``on_destroyed`` and ends once ``alive()`` is false."""

        def watch() -> None:
            while not self._stopped.wait(min(_POLL_INTERVAL, stall_seconds() / 4)):
                if not alive():
                    on_destroyed()
                    return
                with suppress(RuntimeError, ValueError):  # Without the store, timeouts still apply.
                    self.poll(time.monotonic())

        self._thread = threading.Thread(target=watch, name=WATCHDOG_THREAD, daemon=True)
        self._thread.start()

    def stop(self, *, at_exit: bool = False) -> None:
        """Stop the thread. After a failure, rank 0 first lets the others read the cause."""
        deadline = time.monotonic() + (_LINGER_AT_EXIT if at_exit else _LINGER)
        while self._rank == 0 and self._has_read_cause and time.monotonic() < deadline:
            if self._try_store(lambda: self._store.add(_READERS, 0), self._size) >= self._size:
                break
            time.sleep(0.02)
        self._stopped.set()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(1.0)

    # ---- called by other threads -----------------------------------------------------------------

    def share(self, cause: Cause) -> Cause:
        """Publish a cause unless another rank already has, and return the published one."""
        return self._try_store(partial(self._set_cause, cause), cause)

    def read_cause(self) -> Cause | None:
        """Return the cause of the group's failure, if any rank has published one."""
        return self._try_store(self._get_cause, None)

    def announce_exit(self, reason: str) -> None:
        """Publish that this rank will post no more exchanges. Only ranks that wait for it fail."""
        if not self._exit_reason:
            self._exit_reason = f"{reason[:_MAX_TEXT_LENGTH]} after {self._format_count()}"
            self._try_store(lambda: self._publish(self._status(None)), None)

    def exit_reason(self, rank: int) -> str:
        """Return why a rank has left in an orderly way, or "" if it has not."""
        return self._try_store(lambda: self._get_status(rank).exit_reason, "")

    def classify(self, error: Exception, timeout: float) -> Cause:
        """Derive a cause from the error that ended this rank's wait."""
        if isinstance(error, TransportTimeoutError):
            status = self._status(self._progress.wait)
            straggler = self._try_store(partial(self._find_straggler, status), _STORE_DOWN)
            text = f"rank {self._rank} got no response from rank {status.peer} within {timeout:g} s"
            text += f"; {straggler}."
            if isinstance(error.__cause__, CollectivesError):
                text += f" It also {error.__cause__}."
            return Cause("ExchangeTimeout", self._rank, f"{text}\n{_remedy(status, straggler)}")
        if isinstance(error, ConnectionLostError):
            # A gloo timeout closes the connection before the peer can publish the cause.
            time.sleep(0.3)
            if reason := self.exit_reason(error.peer):
                return self._peer_lost(self._rank, self._status(self._progress.wait), reason)
            text = f"rank {error.peer} exited or closed its connection; check its logs"
            return Cause("PeerLost", self._rank, text)
        return Cause.from_error(error, self._rank)

    def _try_store(self, call: Callable[[], T], default: T) -> T:
        """Run a function that uses the store, or return ``default`` if the store is down."""
        if not self._store_unresponsive:
            try:
                with suppress(RuntimeError, ValueError):
                    return call_with_timeout(call, _STORE_TIMEOUT)
            except CallTimeoutError:
                self._store_unresponsive = True
        return default

    # ---- the watchdog thread ---------------------------------------------------------------------

    def poll(self, now: float) -> None:
        """Look at this rank's progress once. The store is not used while exchanges complete."""
        wait, activity = self._progress.wait, (self._progress.latest, self._progress.wait)
        if activity != self._activity:
            self._activity, self._quiet_since = activity, now if wait is None else wait.since
            self._next_poll, self._peer_left_at, self._warnings = 0.0, None, 0
        quiet = now - self._quiet_since
        if quiet < stall_seconds():
            if self._published.peer is not None:  # That wait is over.
                self._publish(self._status(None))
            return
        if now < self._next_poll:
            return
        self._next_poll = now + min(_MAX_POLL_INTERVAL, (quiet - stall_seconds()) / 8)
        status = self._status(wait)
        if self._progress.has_streams:
            status = self._track_streams(status, wait)
        if status.peer is not None and (blocked := self._blocked_rank("cycle")):
            status = status._replace(blocks=blocked[1].edge(blocked[0]))
        self._publish(status)
        cause = self._find_abandoned_rank(status)
        if wait is not None:
            cause = cause or self._get_cause() or self._check_peer(status, now)
        cause = cause or self._find_cycle(status)
        if cause is not None:
            if self._progress.wait is wait:
                self._on_failure(self._set_cause(cause))
        elif wait is not None and self._warnings < wait.warnings_due(quiet):
            self._warnings += 1
            straggler = self._find_straggler(status)
            _log.warning(
                "%s has waited %.0f s: %s. %s",
                wait.label,
                quiet,
                straggler,
                _remedy(status, straggler),
            )

    def _status(self, wait: Wait | None) -> Status:
        progress = self._progress
        status = Status(exit_reason=self._exit_reason, has_closed=bool(progress.closed))
        if progress.signal[1] == progress.count:  # No exchange has begun since then.
            status = status._replace(signal=progress.signal[0])
        label = progress.latest if wait is None else wait.label
        if label is not None:
            description = truncate(label.description)
            call_site = str(label.call_site)[-_MAX_TEXT_LENGTH:]
            text = str(label._replace(description=description, call_site=call_site))
            status = status._replace(exchange=text, description=description)
        if wait is None:
            return status
        return status._replace(
            peer=wait.peer,
            sequence_number=wait.sequence_number,
            payload=wait.payload,
            previous=wait.previous,
        )

    def _track_streams(self, status: Status, wait: Wait | None) -> Status:
        """Account for the waits of streams, which the host does not see.

        A rank that waits for an envelope holds back its payloads, and tells the peers concerned. A
        rank that is told so counts as waiting, because it may be blocked in a device sync.

        A peer may also be told by ranks for which it has posted nothing, and only it knows which
        those are. Their entries must therefore not replace the others. An entry that is lost to a
        concurrent update is written again by the next poll.
        """
        if wait is not None and wait.peer is not None:
            held_back = [] if wait.payload else list(wait.label.sequence_numbers.items())
            for peer, number in held_back[:_MAX_HELD_BACK]:
                others = [entry for entry in self._get_holders(peer) if entry[0] != self._rank]
                holders = [(self._rank, number), *others]
                self._store.set(f"stream/{peer}", json.dumps(holders[:_MAX_HOLDERS]))
            return status
        for peer, number in self._get_holders(self._rank):
            if self._progress.payloads.get(peer, 0) >= number:
                return status._replace(
                    peer=peer, sequence_number=number, payload=True, in_stream=True
                )
        return status

    def _blocked_rank(self, question: str) -> tuple[int, Status] | None:
        """Return the rank that has asked, if it waits for something that has not been sent."""
        key = f"{question}/{self._rank}"
        if not self._store.check([key]):
            return None
        rank = int(self._store.get(key))
        waiter = self._get_status(rank)
        sent = self._progress.payloads if waiter.payload else self._progress.envelopes
        blocked = waiter.peer == self._rank and sent.get(rank, 0) < waiter.sequence_number
        return (rank, waiter) if blocked else None

    def _find_abandoned_rank(self, status: Status) -> Cause | None:
        """Return the cause if a rank waits for this one, which has left or closed that Exchange."""
        if not (status.exit_reason or status.has_closed):
            return None
        if (blocked := self._blocked_rank("left")) is None:
            return None
        rank, waiter = blocked
        if status.exit_reason:
            return self._peer_lost(rank, waiter, status.exit_reason)
        closed = any(
            numbers.get(rank) == waiter.previous for numbers in list(self._progress.closed)
        )
        # The backward pass is still allowed after close().
        if closed and not waiter.payload and not waiter.description.is_backward:
            return self._peer_lost(
                rank, waiter, f"closed that Exchange after {self._format_count()}"
            )
        return None

    def _check_peer(self, status: Status, now: float) -> Cause | None:
        """Ask a peer that has left, or has closed an Exchange, whether this wait is in vain."""
        peer = Status() if status.peer is None else self._get_status(status.peer)
        if peer.exit_reason or peer.has_closed:
            self._store.set(f"left/{status.peer}", str(self._rank))
        if peer.exit_reason:
            self._peer_left_at = self._peer_left_at or now
            if now > self._peer_left_at + _DELIVERY_TIMEOUT:
                return self._peer_lost(self._rank, status, peer.exit_reason)
        return None

    def _find_cycle(self, status: Status) -> Cause | None:
        """Return the cause if this rank is in a cycle of waits that all its ranks have confirmed.

        A status may be out of date, so a cycle of statuses alone proves nothing. But if none of
        these waits can end before the next one does, then none of them has ended. The wait of a
        stream need not block its host, but the cycle still proves that the calls are out of order.
        """
        cycle = {self._rank: status}
        for rank, found in self._follow(status):
            # One rank of a cycle is enough to find it. In a random order, most ranks stop early.
            if digest(rank) < digest(self._rank):
                return None
            cycle[rank] = found
        ranks = list(cycle)
        if cycle[ranks[-1]].peer != self._rank:
            return None
        unconfirmed = [
            (waiter, rank)
            for waiter, rank in zip(ranks, [*ranks[1:], self._rank], strict=True)
            if cycle[rank].blocks != cycle[waiter].edge(waiter)
        ]
        for waiter, rank in unconfirmed:
            self._store.set(f"cycle/{rank}", str(waiter))
        return None if unconfirmed else self._describe_cycle(cycle)

    def _describe_cycle(self, cycle: Mapping[int, Status]) -> Cause:
        local = Side(self._rank, cycle[self._rank].description)
        sides = [Side(rank, status.description) for rank, status in cycle.items()]
        pairs = list(zip(sides, [*sides[1:], local], strict=True))
        # Distant ranks may legitimately be a step apart, so a difference within a step says more.
        pairs.sort(key=lambda pair: pair[0].description.step != pair[1].description.step)
        diagnoses = (diagnose(waiter, peer) for waiter, peer in pairs)
        waiting = f"{format_ranks(sorted(cycle))} are waiting for each other"
        if diagnosis := next(filter(None, diagnoses), None):
            text = f"{diagnosis.problem}.\n{diagnosis.remedy}\n    {waiting}:"
        else:
            text = f"{waiting}.\n{remedy_for_absence(local.description)}"
        for rank, status in list(cycle.items())[:8]:
            text += f"\n    rank {rank} waits for rank {status.peer} in {status.exchange}"
        return Cause("ExchangeMismatch", self._rank, text)

    def _follow(self, status: Status) -> Iterator[tuple[int, Status]]:
        """Yield the rank that ``status`` waits for, the one that this rank waits for, and so on."""
        visited = {self._rank}
        while (
            (rank := status.peer) is not None and rank not in visited and len(visited) < _MAX_HOPS
        ):
            visited.add(rank)
            status = self._get_status(rank)
            yield rank, status

    def _find_straggler(self, status: Status) -> str:
        """Describe the rank at the end of the chain of waits."""
        chain = []
        for rank, found in self._follow(status):
            chain.append((rank, found))
            if found.in_stream:  # Unless it is part of a cycle, that wait may be long over.
                break
        if not chain:
            return "the ranks are connecting"
        rank, last = next((link for link in chain if link[1].signal), chain[-1])
        if last.exit_reason:
            return f"rank {rank} {last.exit_reason}"
        if last.signal:
            return f"rank {rank} has received {last.signal}, {_HANDLER_BLOCKED}"
        if last.peer is not None and not last.in_stream:
            return f"rank {rank} is waiting too, for rank {last.peer} in {last.exchange}"
        if not last.exchange:
            return f"rank {rank} has not published its status"
        return f"rank {rank} is not in an exchange of this group; its last was {last.exchange}"

    def _peer_lost(self, rank: int, waiter: Status, reason: str) -> Cause:
        text = f"rank {waiter.peer} {reason}, but rank {rank} waits for it in {waiter.exchange}"
        if not reason.startswith(_FAILURES):
            text += f".\n{remedy_for_absence(waiter.description)}"
        return Cause("PeerLost", self._rank, text)

    def _format_count(self) -> str:
        count = self._progress.count
        return f"{count} exchange{'' if count == 1 else 's'}"

    # ---- store access ----------------------------------------------------------------------------

    def _publish(self, status: Status) -> None:
        with self._publish_lock:  # A poll that began earlier must not erase the exit reason.
            status = status._replace(exit_reason=self._exit_reason)
            if status != self._published:
                self._store.set(f"status/{self._rank}", json.dumps(status))
                self._published = status

    def _get_status(self, rank: int) -> Status:
        key = f"status/{rank}"
        if not self._store.check([key]):
            return Status()
        exchange, description, *others = json.loads(self._store.get(key))
        return Status(exchange, Description(*description), *others)

    def _get_holders(self, rank: int) -> list[tuple[int, int]]:
        """Return who holds back payloads from ``rank``, with sequence numbers, latest first."""
        key = f"stream/{rank}"
        if not self._store.check([key]):
            return []
        return [(holder, number) for holder, number in json.loads(self._store.get(key))]

    def _set_cause(self, cause: Cause) -> Cause:
        return self._acknowledge(self._store.compare_set("cause", "", json.dumps(cause)))

    def _get_cause(self) -> Cause | None:
        return self._acknowledge(self._store.get("cause")) if self._store.check(["cause"]) else None

    def _acknowledge(self, published: bytes) -> Cause:
        self._has_read_cause = True
        if self._store.add(f"reader/{self._rank}", 1) == 1:
            self._store.add(_READERS, 1)
        return Cause(*json.loads(published))


def _remedy(status: Status, straggler: str) -> str:
    if straggler == _STORE_DOWN:
        return "Check whether its host, usually rank 0, is suspended or unreachable, and restart."
    if straggler.endswith(_HANDLER_BLOCKED):
        return "Let the handler only set a flag that the training loop reads."
    longer = "pass a longer timeout, as in Exchange(..., timeout=)."
    if status.payload:
        return f"Check the logs of that rank. If the transfer is only slow, {longer}"
    remedy = remedy_for_absence(status.description)
    if status.description.is_backward:
        # Unless it has left, the peer may just as well be stuck before its backward pass.
        stuck = "Check whether that rank is blocked in a call that only some ranks make."
        remedy = f"{remedy} {stuck}" if status.description.unjoined else f"{stuck} {remedy}"
    return f"{remedy} If a rank is only slow, {longer}"
