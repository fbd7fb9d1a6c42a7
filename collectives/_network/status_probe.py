"""Finds out which rank a stalled exchange is waiting for, and carries failures between peers.

A rank that has waited for a few seconds asks its peer, over their own connection, who is holding
things up. A thread of the peer answers, whatever the peer is doing. If the peer is waiting too, it
passes on the answer that it has got. So the name of the *straggler* travels back along the chain::

    rank 0  --asks-->  rank 1  --asks-->  rank 2, which does not answer
            <-- "rank 1 cannot reach rank 2"

This is how a rank that is slow or elsewhere differs from one that cannot be reached. The answers
choose the words of a warning or of a timeout. They never end a wait, because a healthy rank is
silent too while it holds the GIL or is suspended.

A notice carries the cause of a failure, or the reason why its sender has left, and thus explains a
closed connection without the store (see ``_network/transports/links.py``).
"""

from __future__ import annotations

import logging
import math
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, Literal, NamedTuple

from .._protocol.diagnosis import LONGER_TIMEOUT, hint_for_missing_rank
from .._protocol.records import encode, parse, shorten
from .._protocol.transport import ConnectionLostError, TransportTimeoutError
from .._runtime.settings import silent_seconds, stall_seconds
from .._runtime.timeouts import patience, start_daemon
from .._utils import reporting
from .._utils.call_site import locate_thread
from ..errors import MalformedRecord
from .progress import Cause, ExitReason, Status
from .transports.links import MAX_HEARTBEAT_BYTES, MAX_NOTICE_BYTES
from .watchdog import poll_interval

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from .progress import Progress, Wait
    from .transports.host import HostTransport
    from .watchdog import Watchdog

_log = logging.getLogger("collectives")

_QUESTION = b""
_RECORD_OVERHEAD_BYTES = 256  # A record needs less than this besides its one long text.
_MAX_CPU_SHARE = 0.005  # The share of a core that polling should use.

# All durations are in seconds.
_POLL_INTERVAL = 0.05
_MAX_POLL_INTERVAL = 0.25
_MIN_QUESTION_INTERVAL = 0.2
# The first wait that is this long is logged. A rank may be slow in every epoch, so each further
# warning about a straggler in the same state needs a wait that is longer by the factor.
WARN_AFTER = 10.0
_WARN_FACTOR = 10
# On an overloaded node, answers are often late. A rank must stay silent this long to be logged.
_MIN_UNREACHABLE = 3.0
# A rank that leaves without a failure assumes that a message has been delivered after this long.
_DELIVERY_TIMEOUT = 10.0
# A failing rank waits at most this long for a peer, so that it ends within 3 s of its timeout.
_MAX_DELAY_OF_A_FAILURE = 1.6


class Straggler(NamedTuple):
    """The rank at the end of a chain of waits.

    Args:
        state: What is known about the straggler. It is "waiting" in this group, or "held up" in
            another.
        rank: The straggler's rank.
        text: A clause that describes the state, for messages.
        asker: If the straggler is unreachable, the rank that it does not answer.
        is_lost: Whether its host may be gone. Otherwise it is only frozen, as by holding the GIL.
    """

    state: Literal["unreachable", "left", "signaled", "elsewhere", "waiting", "held up", "unknown"]
    rank: int
    text: str
    asker: int | None = None
    is_lost: bool = False

    @property
    def broken_link(self) -> tuple[int, int] | None:
        """The asker and the rank, if it is unreachable."""
        if self.asker is None:
            return None
        return self.asker, self.rank

    @classmethod
    def from_status(cls, rank: int, status: Status) -> Straggler:
        """Describe a rank by its own status."""
        if status.exit_reason:
            text = f"rank {rank} {status.exit_reason}"
            return cls("left", rank, text)
        if status.signal:
            text = f"rank {rank} has received {status.signal}, and its handler may be blocked"
            return cls("signaled", rank, text)
        if status.peer is not None and not status.in_stream:
            text = f"rank {rank} is waiting too, for rank {status.peer} in {status.exchange}"
            return cls("waiting", rank, text)
        if not status.exchange:
            text = f"rank {rank} has not published its status"
            return cls("unknown", rank, text)
        text = f"rank {rank} is not in an exchange of this group; its last was {status.exchange}"
        return cls("elsewhere", rank, text)


class Notice(NamedTuple):
    """The last message of a rank to its peers.

    Args:
        cause: Why the group has failed, or ``None`` if it has not.
        exit_reason: Otherwise, why the rank has left.
    """

    cause: Cause | None
    exit_reason: ExitReason | None = None


class _Answer(NamedTuple):
    """What a peer has said, and the ``time.monotonic()`` value at which it was asked."""

    straggler: Straggler
    asked: float


class Heartbeat:
    """Asks and answers on behalf of one connection, on a thread that never blocks.

    Args:
        host: The transport. Until it is open, there is no one to ask.
        progress: The progress of this rank.
        watchdog: The source of what the store knows.
        on_failure: Called by :meth:`poll` with a cause from a peer, to end this rank's wait.
    """

    def __init__(
        self,
        host: HostTransport,
        progress: Progress,
        watchdog: Watchdog,
        on_failure: Callable[[Cause], None],
    ) -> None:
        self._rank = host.rank
        self._host = host
        self._progress = progress
        self._watchdog = watchdog
        self._on_failure = on_failure
        self._lock = host.links.lock
        self._open_questions: dict[int, float] = {}  # When each was asked, by peer.
        self._answers: dict[int, _Answer] = {}
        self._round_trips: dict[int, list[float]] = {}  # The two shortest, by peer.
        self._notices: dict[int, Notice] = {}
        self._received_cause: Cause | None = None
        self._notified_at: float | None = None
        self._last_reachable = 0.0  # The last poll at which no rank seemed to be unreachable.
        self._warn_after: dict[str, float] = {}  # By the state of the straggler.
        self._straggler: Straggler | None = None  # Of this rank's wait, at the last poll.
        self._stopped = threading.Event()

    def start(self) -> None:
        """Poll on a thread."""

        def beat() -> None:
            interval = _POLL_INTERVAL
            while not self._stopped.wait(min(interval, stall_seconds() / 4)):
                start = time.thread_time()
                self.poll(time.monotonic())
                # A poll looks at every link while holding the GIL, so with many links we poll less.
                affordable = (time.thread_time() - start) / _MAX_CPU_SHARE
                interval = min(max(_POLL_INTERVAL, affordable), _MAX_POLL_INTERVAL)

        _running.add(self)
        start_daemon(beat, "collectives-heartbeat")

    def stop(self) -> None:
        """Let the thread end."""
        self._stopped.set()
        _running.discard(self)

    def poll(self, now: float) -> None:
        """Answer the peers and, if this rank has stalled, ask the one that it waits for."""
        cause = self.received_cause()
        wait = self._progress.wait
        straggler = self._exchange_heartbeats(wait, now)
        self._straggler = straggler
        self._progress.broken_link = None if straggler is None else straggler.broken_link
        if self._progress.broken_link is None:
            self._last_reachable = now
        if wait is None:
            return

        # Until it stalls, this exchange may yet complete, and be the last that this rank needs.
        has_stalled = now - wait.since > stall_seconds()
        if cause is not None and has_stalled:
            if self._progress.wait is wait:
                self._on_failure(cause)
        elif straggler is not None:
            self._warn(wait, straggler, now)

    # ---- questions and answers -------------------------------------------------------------------

    def _exchange_heartbeats(self, wait: Wait | None, now: float) -> Straggler | None:
        """Receive, answer and ask, and return what is then known about the wait."""
        with self._lock:
            self._receive_heartbeats(wait, now)
            if wait is None:
                return None
            # A short timeout would otherwise expire before anything is known.
            first_question = min(silent_seconds(), wait.timeout / 4)
            waited = now - wait.since
            if waited > first_question:
                # The streams of the others may wait too, so their watchdogs must wake up.
                for peer in (wait.peer, *self._progress.held_back(wait)):
                    self._ask(peer, wait, now)
            return self._find_straggler(wait, now)

    def _ask(self, peer: int | None, wait: Wait, now: float) -> None:
        """Send a question to a peer, unless one is open or the last answer is recent."""
        if peer is None or peer in self._open_questions:
            return
        answer = self._answer_of(peer, wait)
        waited = now - wait.since
        interval = max(_MIN_QUESTION_INTERVAL, poll_interval(waited))
        if answer is not None and now < answer.asked + interval:
            return
        was_sent = self._host.links.send_heartbeat(peer, _QUESTION)
        if was_sent:
            self._open_questions[peer] = now

    def _receive_heartbeats(self, wait: Wait | None, now: float) -> None:
        for peer, data in self._host.links.receive_heartbeats():
            if data == _QUESTION:
                self._watchdog.note_question()
                self._send_answer(peer, wait, now)
            elif peer in self._open_questions:
                self._record_answer(peer, data, now)

    def _send_answer(self, peer: int, wait: Wait | None, now: float) -> None:
        straggler = self._describe_self(wait, now)
        text = shorten(straggler.text, MAX_HEARTBEAT_BYTES - _RECORD_OVERHEAD_BYTES)
        answer = straggler._replace(text=text)
        self._host.links.send_heartbeat(peer, encode(answer))

    def _record_answer(self, peer: int, data: bytes, now: float) -> None:
        asked = self._open_questions.pop(peer)
        straggler = _parse_answer(peer, data)
        self._answers[peer] = _Answer(straggler, asked)

        round_trip = now - asked
        earlier = self._round_trips.get(peer, [])
        samples = sorted([round_trip, *earlier])
        self._round_trips[peer] = samples[:2]

    def _describe_self(self, wait: Wait | None, now: float) -> Straggler:
        """Return the answer to a peer: the straggler of this rank's own wait, or else this rank."""
        status = self._progress.status(wait)
        own = Straggler.from_status(self._rank, status)
        if own.state == "left":
            return own
        if wait is None:
            return self._find_in_other_groups() or self._add_location(own)
        further = self._find_straggler(wait, now)
        if further is None or further.state == "unknown":
            return own
        if further.rank == self._rank and further.state != "unreachable":
            return own  # An old answer of this rank has come back around a cycle.
        # If a signal handler blocks during a wait, this rank still seems to wait after the message
        # has arrived. Its peers then appear to form a cycle, but the handler is the real cause.
        if own.state == "signaled" and further.state == "waiting":
            return own
        return further

    def _add_location(self, own: Straggler) -> Straggler:
        """Add to the description of this rank where the thread that makes its calls is."""
        thread = self._progress.thread
        location = "" if thread is None else locate_thread(thread)
        if not location:
            return own
        return own._replace(text=f"{own.text}. Rank {self._rank} is now {location}")

    def _find_in_other_groups(self) -> Straggler | None:
        """Describe this rank if it waits for a lost one in another process group."""
        for other in _running.copy():
            found = other._straggler
            if found is None:
                continue
            if found.state in ("unreachable", "held up"):
                text = f"rank {self._rank} is held up in another process group, where {found.text}"
                return Straggler("held up", self._rank, text, is_lost=found.is_lost)
        return None

    def _answer_of(self, peer: int, wait: Wait) -> _Answer | None:
        """Return a peer's latest answer, unless it is about an earlier wait."""
        answer = self._answers.get(peer)
        if answer is None or answer.asked < wait.since:
            return None
        return answer

    def _patience(self, peer: int) -> float:
        """Return the seconds after which an answer of ``peer`` is overdue."""
        samples = self._round_trips.get(peer, [])
        if len(samples) < 2:  # A single answer may have been late for another reason.
            return patience(self._watchdog.health.round_trip)
        return patience(samples[0])

    def _delay_of_a_failure(self, peer: int) -> float:
        """Return the seconds for which a failing rank waits for a message from ``peer``."""
        return min(self._patience(peer), _MAX_DELAY_OF_A_FAILURE)

    def _find_straggler(self, wait: Wait, now: float) -> Straggler | None:
        """Return what is known about a wait, or ``None`` while the first answer may still come."""
        peer = wait.peer
        if peer is None:
            return Straggler("unknown", self._rank, "the ranks are connecting")
        asked = self._asked_at(peer, wait)
        silence = 0.0 if asked is None else now - asked
        # In a long wait, a peer that holds the GIL for a moment does not count as lost.
        waited = now - wait.since
        allowed_silence = max(self._patience(peer), waited / 10)
        if silence > allowed_silence:
            return self._describe_silence(wait, silence)

        answer = self._answer_of(peer, wait)
        if answer is None:
            return None
        return answer.straggler

    def _asked_at(self, peer: int, wait: Wait) -> float | None:
        """Return when we sent the probe or connection request that ``peer`` hasn't answered."""
        if wait.is_connecting:
            return wait.since
        return self._open_questions.get(peer)

    def _describe_silence(self, wait: Wait, seconds: float) -> Straggler:
        """Describe a peer that has not answered, with the status that it has published."""
        peer = wait.peer
        assert peer is not None
        text = f"rank {self._rank} cannot reach rank {peer}"
        # A peer that has written about this link to the store is still running.
        this_link = [(self._rank, peer), (peer, self._rank)]
        if self._watchdog.peer_status(wait).broken_link in this_link:
            text += ", although both are running, so the network between them is broken or full"
        else:
            text += f", which has not answered for {seconds:.0f} s"
            if self._watchdog.health.is_silent:
                text += ", and neither has the store"
        # The death of a peer on this host would have closed its sockets.
        is_lost = not self._host.is_on_this_host(peer)
        return Straggler("unreachable", peer, text, asker=self._rank, is_lost=is_lost)

    # ---- warnings and failures -------------------------------------------------------------------

    def _warn(self, wait: Wait, straggler: Straggler, now: float) -> None:
        """Log a wait that is much longer than the waits that have been logged."""
        waited = now - wait.since
        threshold = self._warn_after.get(straggler.state, _first_warning(straggler))
        if waited <= threshold:
            return
        if straggler.state == "unreachable" and now < self._last_reachable + _MIN_UNREACHABLE:
            return
        self._warn_after[straggler.state] = _WARN_FACTOR * waited
        if self._host.size - 1 <= reporting.MAX_WARNING_RANKS:
            self._log_wait(wait, straggler, waited)
        else:  # This needs the store, which must not block the heartbeat.
            log = partial(self._log_wait_unless_others_have, wait, straggler, waited)
            start_daemon(log, "collectives-warning")

    def _log_wait_unless_others_have(self, wait: Wait, straggler: Straggler, waited: float) -> None:
        """Log a wait, unless enough ranks have already logged a similar one."""
        magnitude = int(math.log10(max(waited, 1)))
        count = self._watchdog.count_warning(f"{straggler.state}/{magnitude}")
        if count is None:  # Without the store, leave it to the ranks next to the straggler.
            is_chosen = straggler.rank == wait.peer
        else:
            is_chosen = count <= reporting.MAX_WARNING_RANKS
        if is_chosen:
            self._log_wait(wait, straggler, waited)

    def _log_wait(self, wait: Wait, straggler: Straggler, waited: float) -> None:
        _log.warning(
            "%s.\nRank %d has waited %.0f s of %g s in %s. If a rank is only slow, ignore this"
            " warning. Otherwise: %s",
            straggler.text,
            self._rank,
            waited,
            wait.timeout,
            wait.label,
            _hint(wait, straggler),
        )

    def find_cause(self, error: Exception, wait: Wait | None) -> Cause:
        """Return the cause of the error that has ended an exchange of this rank."""
        if isinstance(error, ConnectionLostError):
            # Over gloo, the peer's notice precedes the close, but a Unix socket can overtake it.
            self.wait_for_departure(error.peer)
        received = self.received_cause()
        if received:
            return received
        if isinstance(error, TransportTimeoutError) and wait is not None:
            return self._explain_timeout(wait)
        if not isinstance(error, ConnectionLostError):
            return Cause.from_error(error, self._rank)
        reason = self.exit_reason(error.peer)
        if error.peer not in self._host.links:
            # The peer exited before we connected, so only the store can tell us why.
            reason = self._watchdog.read_exit_reason(error.peer)
        if reason:
            status = self._progress.status(wait)._replace(peer=error.peer)
            return Cause("PeerLost", self._rank, status.describe_abandonment(self._rank, reason))
        text = f"rank {error.peer} exited or closed its connection; check its logs"
        return Cause("PeerLost", self._rank, text, is_rank_lost=True)

    def _explain_timeout(self, wait: Wait) -> Cause:
        """Return the cause for a wait that has timed out. It is raised as ``ExchangeTimeout``."""
        straggler = self._wait_for_straggler(wait)
        hint = _hint(wait, straggler)
        text = (
            f"rank {self._rank} got no response from rank {wait.peer} within {wait.timeout:g} s;"
            f" {straggler.text}.\n{hint} {LONGER_TIMEOUT}"
        )
        return Cause(
            "ExchangeTimeout",
            self._rank,
            text,
            broken_link=straggler.broken_link,
            is_rank_lost=straggler.is_lost,
        )

    def _wait_for_straggler(self, wait: Wait) -> Straggler:
        """Return the straggler, which is known by now unless the timeout was very short."""
        peer = wait.peer
        assert peer is not None
        while True:
            now = time.monotonic()
            with self._lock:
                self._receive_heartbeats(wait, now)
                self._ask(peer, wait, now)
                straggler = self._find_straggler(wait, now)
                asked = self._asked_at(peer, wait)
            if straggler is not None:
                return straggler
            if asked is None:  # Another thread has closed the transport.
                return Straggler("unknown", self._rank, "this rank has closed its connections")
            silence = now - asked
            if silence > _MAX_DELAY_OF_A_FAILURE:
                return self._describe_silence(wait, silence)
            time.sleep(_POLL_INTERVAL / 5)

    # ---- notices ---------------------------------------------------------------------------------

    def notify(self, cause: Cause | None) -> None:
        """Tell all peers why the group has failed or, without a cause, why this rank has left.

        Only the first call has an effect.
        """
        if cause is None:
            notice = encode(Notice(cause=None, exit_reason=self._progress.exit_reason))
        else:
            notice = _encode_cause(cause)
        self._host.links.send_notices(notice)
        if self._notified_at is None:
            self._notified_at = time.monotonic()

    def wait_for_confirmations(self, peers: Iterable[int], cause: Cause) -> None:
        """Wait until these peers have confirmed the notice of a failure, or that is overdue."""
        assert self._notified_at is not None
        for peer in peers:
            if not self._is_unreachable(peer, cause):
                deadline = self._notified_at + self._delay_of_a_failure(peer)
                self._host.links.wait_for_notice(peer, deadline)

    def wait_for_delivery(self) -> None:
        """Wait until all peers have confirmed the notice, without which an exit is a crash.

        A peer that has recently been sent data gets more time.
        """
        assert self._notified_at is not None
        for peer in self._host.links.peers:
            for_notice = self._notified_at + self._patience(peer)
            for_data = self._host.last_sent.get(peer, -math.inf) + _DELIVERY_TIMEOUT
            self._host.links.wait_for_notice(peer, deadline=max(for_notice, for_data))

    def wait_for_departure(self, peer: int) -> None:
        """Wait briefly for an explanation of why ``peer`` is gone."""
        deadline = time.monotonic() + self._delay_of_a_failure(peer)
        links = self._host.links
        links.wait_for_notice(peer, deadline)
        # Without a link there's no notice, but if the peer failed, others will forward its cause.
        while links.peers and peer not in links and time.monotonic() < deadline:
            if self.received_cause() is not None:
                return
            time.sleep(_POLL_INTERVAL)

    def _is_unreachable(self, peer: int, cause: Cause) -> bool:
        """Return whether the broken link of a cause keeps ``peer`` from answering this rank."""
        if cause.broken_link is None:
            return False
        asker, silent = cause.broken_link
        if silent == self._rank:
            return peer == asker
        return peer == silent

    def received_cause(self) -> Cause | None:
        """Return the first cause of a failure that a peer sent. A new one is also forwarded."""
        with self._lock:
            notices = list(self._receive_notices().values())
            for peer, data in self._host.links.receive_causes().items():
                notices.append(self._parse_notice(peer, data))
            for notice in notices:
                if self._received_cause is None and notice.cause is not None:
                    self._received_cause = notice.cause
                    self._host.links.forward_cause(_encode_cause(notice.cause))
            return self._received_cause

    def exit_reason(self, peer: int) -> ExitReason | None:
        """Return why a peer has left in an orderly way, if it has said so."""
        notice = self._receive_notices().get(peer)
        if notice is None:
            return None
        return notice.exit_reason

    def _receive_notices(self) -> dict[int, Notice]:
        with self._lock:
            arrived = self._host.links.confirm_notices()
            for peer, data in arrived.items():
                if peer not in self._notices:
                    self._notices[peer] = self._parse_notice(peer, data)
            return dict(self._notices)

    def _parse_notice(self, peer: int, data: bytes) -> Notice:
        what = f"the notice from rank {peer} to rank {self._rank}"
        try:
            return parse(Notice, data, what)
        except MalformedRecord as error:
            cause = Cause.from_error(error, self._rank)
            return Notice(cause)


_running: set[Heartbeat] = set()  # The heartbeats of all groups of this process.


def _encode_cause(cause: Cause) -> bytes:
    text = shorten(cause.text, MAX_NOTICE_BYTES - _RECORD_OVERHEAD_BYTES)
    return encode(Notice(cause._replace(text=text)))


def _parse_answer(peer: int, data: bytes) -> Straggler:
    try:
        return parse(Straggler, data, f"the answer of rank {peer}")
    except MalformedRecord as error:
        text = str(error).removesuffix(".")
        return Straggler("unknown", peer, text)


def _first_warning(straggler: Straggler) -> float:
    """Return the seconds after which the first wait for a straggler in this state is logged."""
    if straggler.state == "signaled":  # The job may have only seconds left.
        return 0.0
    if straggler.state == "unknown":  # Many ranks take long to connect.
        return _WARN_FACTOR * WARN_AFTER
    return WARN_AFTER


def _hint(wait: Wait, straggler: Straggler) -> str:
    """Return the advice for a warning or a timeout, in case the straggler is not only slow."""
    if straggler.state == "unreachable":
        return (
            f"Check whether the host of rank {straggler.rank} is up, and whether the host of rank"
            f" {straggler.asker} can reach it. A rank is also silent while it is suspended, holds"
            " the GIL, or sends a large tensor over a slow link."
        )
    if straggler.state == "held up":
        return f"Those are the ranks of the other group. See the error of rank {straggler.rank}."
    if straggler.state == "signaled":
        return "If that handler calls a collective, let it only set a flag that the loop reads."
    if wait.payload:
        return "Check the logs of that rank."
    label = wait.label
    hint = hint_for_missing_rank(label.description, label.position)
    if label.description.is_backward:
        # Unless it has left, the peer may just as well be stuck before its backward pass.
        stuck = "Check whether that rank is blocked in a call that only some ranks make."
        # The more likely cause comes first. With unjoined exchanges, that is a missing join.
        hint = f"{hint} {stuck}" if label.position.unjoined else f"{stuck} {hint}"
    return hint
