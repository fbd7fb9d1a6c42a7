"""Probes peers to find the rank that is stalling an exchange, and notifies them of failures.

After waiting for a few seconds, a rank sends a *status probe* to its peer over their connection. A
background thread on the peer sends back a *status reply*, regardless of what the peer is doing. If
the peer is also waiting, it forwards the reply it got to its own probe. That way, the identity of
the *straggler* propagates back along the chain::

    rank 0  --probes-->  rank 1  --probes-->  rank 2, which doesn't reply
            <-- "rank 1 cannot reach rank 2"

This distinguishes a rank that's slow or busy with something else from one that's unreachable.
Replies only affect the wording of warnings and timeout errors. A missing reply never aborts a wait,
because a healthy rank also stops responding while it's holding the GIL or is suspended.

An *exit message* contains the cause of a failure, or the reason why its sender exited. It explains
a closed connection without using the store (see ``_network/transports/links.py``).
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Literal, NamedTuple

from .._protocol.diagnosis import LONGER_TIMEOUT, UNLESS_SLOW, hint_for_missing_rank
from .._protocol.records import encode, parse, shorten
from .._protocol.transport import ConnectionLostError, TransportTimeoutError
from .._runtime.polling import poll_until
from .._runtime.settings import probe_delay_seconds, stall_seconds
from .._runtime.timeouts import reply_timeout, start_daemon
from .._utils import reporting
from .._utils.call_site import locate_thread
from ..errors import MalformedRecord
from .deadlock_detector import DeadlockDetector, poll_interval
from .progress import Activity, Wait
from .status import Cause, ExitReason, Status
from .transports.host import HostTransport
from .transports.links import MAX_EXIT_MESSAGE_BYTES, MAX_STATUS_MESSAGE_BYTES

_log = logging.getLogger("collectives")

_PROBE = b""
_RECORD_OVERHEAD_BYTES = 256  # Upper bound on a record's size, excluding its one long text field.
_MAX_CPU_SHARE = 0.005  # The fraction of a CPU core that polling is allowed to use.

# All durations are in seconds.
_POLL_INTERVAL = 0.05
_MAX_POLL_INTERVAL = 0.25
_MIN_PROBE_INTERVAL = 0.2
# Warn the first time a wait takes WARN_AFTER seconds. A rank may be slow in every epoch, so we only
# warn again about a straggler in the same state if the wait is _WARN_FACTOR times longer.
WARN_AFTER = 10.0
_WARN_FACTOR = 10
# Replies are often late on an overloaded node, so wait this long before logging "unreachable".
_MIN_UNREACHABLE = 3.0
# A rank that's exiting cleanly assumes that a message has been delivered after this long.
_DELIVERY_TIMEOUT = 10.0
# Maximum time a failing rank waits for a peer, chosen so that it exits within 3 s of its timeout.
_MAX_FAILURE_DELAY = 1.6


class Straggler(NamedTuple):
    """The rank at the end of a chain of waits.

    Args:
        state: What we know about the straggler. "waiting" means that it's blocked in this group,
            and "held up" that it's blocked in another group.
        rank: The straggler's rank.
        text: A clause describing the state, for use in messages.
        prober: If the straggler is unreachable, the rank whose probe went unanswered.
        is_lost: Whether its node may be down, as opposed to the process just being frozen (e.g.
            while holding the GIL).
    """

    state: Literal[
        "unreachable", "exited", "signaled", "elsewhere", "waiting", "held up", "unknown"
    ]
    rank: int
    text: str
    prober: int | None = None
    is_lost: bool = False

    @property
    def broken_link(self) -> tuple[int, int] | None:
        """``(prober, rank)`` if the straggler is unreachable, or ``None`` otherwise."""
        if self.prober is None:
            return None
        return self.prober, self.rank

    @classmethod
    def from_status(cls, rank: int, status: Status) -> Straggler:
        """Describe a rank based on the status it reported."""
        if status.exit_reason:
            text = f"rank {rank} {status.exit_reason}"
            return cls("exited", rank, text)
        if status.signal:
            text = f"rank {rank} received {status.signal}, and its signal handler may be blocked"
            return cls("signaled", rank, text)
        if status.peer is not None and not status.in_stream:
            text = f"rank {rank} is itself waiting for rank {status.peer} in {status.exchange}"
            return cls("waiting", rank, text)
        if not status.exchange:
            text = f"rank {rank} has not published its status"
            return cls("unknown", rank, text)
        text = (
            f"rank {rank} is not in an exchange on this group. Its last one was {status.exchange}"
        )
        return cls("elsewhere", rank, text)


class ExitMessage(NamedTuple):
    """The last message that a rank sends to its peers.

    Args:
        cause: Why the group failed, or ``None`` if it didn't.
        exit_reason: Why the rank exited, if there was no failure.
    """

    cause: Cause | None
    exit_reason: ExitReason | None = None


class _Reply(NamedTuple):
    """A peer's status reply, along with the ``time.monotonic()`` time when we sent the probe."""

    straggler: Straggler
    probed_at: float


class StatusProbe:
    """Sends and replies to one connection's status probes, on a thread that never blocks.

    Args:
        host: The host transport. No peers can be probed until it's open.
        activity: What this rank is doing.
        detector: Provides information from the store.
        on_failure: Called by :meth:`poll` with a cause received from a peer, to interrupt this
            rank's wait.
    """

    def __init__(
        self,
        host: HostTransport,
        activity: Activity,
        detector: DeadlockDetector,
        on_failure: Callable[[Cause], None],
    ) -> None:
        self._rank = host.rank
        self._host = host
        self._activity = activity
        self._detector = detector
        self._on_failure = on_failure
        self._lock = host.links.lock
        self._pending_probes: dict[int, float] = {}  # Peer -> when we sent the probe.
        self._replies: dict[int, _Reply] = {}
        self._round_trips: dict[int, list[float]] = {}  # Peer -> its two shortest round trips.
        self._exit_messages: dict[int, ExitMessage] = {}
        self._received_cause: Cause | None = None
        self._notified_at: float | None = None
        self._last_reachable = 0.0  # Time of the last poll that found no unreachable rank.
        self._warn_after: dict[str, float] = {}  # Straggler state -> warning threshold.
        self._straggler: Straggler | None = None  # The straggler found by the last poll.
        self._stopped = threading.Event()

    def start(self) -> None:
        """Start polling on a background thread."""

        def poll_loop() -> None:
            interval = _POLL_INTERVAL
            while not self._stopped.wait(min(interval, stall_seconds() / 4)):
                start = time.thread_time()
                self.poll(time.monotonic())
                # Each poll checks every link while holding the GIL, so poll less often when there
                # are many links.
                affordable = (time.thread_time() - start) / _MAX_CPU_SHARE
                interval = min(max(_POLL_INTERVAL, affordable), _MAX_POLL_INTERVAL)

        _running.add(self)
        start_daemon(poll_loop, "collectives-status-probe")

    def stop(self) -> None:
        """Tell the polling thread to exit."""
        self._stopped.set()
        _running.discard(self)

    def poll(self, now: float) -> None:
        """Reply to probes and, if this rank has stalled, probe the peer that it's waiting for."""
        cause = self.received_cause()
        wait = self._activity.wait
        straggler = self._process_probes(wait, now)
        self._straggler = straggler
        broken_link = None if straggler is None else straggler.broken_link
        self._detector.record_broken_link(broken_link)
        if broken_link is None:
            self._last_reachable = now
        if wait is None:
            return

        # Don't fail an exchange until it stalls. It may still complete, and it may be the last one
        # this rank needs.
        has_stalled = now - wait.since > stall_seconds()
        if cause is not None and has_stalled:
            if self._activity.wait is wait:
                self._on_failure(cause)
        elif straggler is not None:
            self._warn(wait, straggler, now)

    # ---- probes and replies ----------------------------------------------------------------------

    def _process_probes(self, wait: Wait | None, now: float) -> Straggler | None:
        """Receive, reply to and send probes. Return the wait's straggler, if it's known."""
        with self._lock:
            self._receive_status_messages(wait, now)
            if wait is None:
                return None
            # Probe sooner if the timeout is short, or it would expire before we get a reply.
            probe_delay = min(probe_delay_seconds(), wait.timeout / 4)
            waited = now - wait.since
            if waited > probe_delay:
                # Other peers' streams may be blocked on us, so probe them to wake their detectors.
                for peer in (wait.peer, *self._activity.blocked_peers(wait)):
                    self._send_probe(peer, wait, now)
            return self._find_straggler(wait, now)

    def _send_probe(self, peer: int | None, wait: Wait, now: float) -> None:
        """Probe a peer, unless a probe is already pending or the peer replied recently."""
        if peer is None or peer in self._pending_probes:
            return
        reply = self._latest_reply(peer, wait)
        waited = now - wait.since
        interval = max(_MIN_PROBE_INTERVAL, poll_interval(waited))
        if reply is not None and now < reply.probed_at + interval:
            return
        was_sent = self._host.links.send_status_message(peer, _PROBE)
        if was_sent:
            self._pending_probes[peer] = now

    def _receive_status_messages(self, wait: Wait | None, now: float) -> None:
        for peer, data in self._host.links.receive_status_messages():
            if data == _PROBE:
                self._detector.record_probe()
                self._send_reply(peer, wait, now)
            elif peer in self._pending_probes:
                self._record_reply(peer, data, now)

    def _send_reply(self, peer: int, wait: Wait | None, now: float) -> None:
        straggler = self._describe_self(wait, now)
        text = shorten(straggler.text, MAX_STATUS_MESSAGE_BYTES - _RECORD_OVERHEAD_BYTES)
        reply = straggler._replace(text=text)
        self._host.links.send_status_message(peer, encode(reply))

    def _record_reply(self, peer: int, data: bytes, now: float) -> None:
        probed_at = self._pending_probes.pop(peer)
        straggler = _parse_reply(peer, data)
        self._replies[peer] = _Reply(straggler, probed_at)

        round_trip = now - probed_at
        earlier = self._round_trips.get(peer, [])
        samples = sorted([round_trip, *earlier])
        self._round_trips[peer] = samples[:2]

    def _describe_self(self, wait: Wait | None, now: float) -> Straggler:
        """Build the reply to a probe: the straggler that's blocking us, or else this rank."""
        status = self._activity.status(wait)
        local = Straggler.from_status(self._rank, status)
        if local.state == "exited":
            return local
        if wait is None:
            return self._find_in_other_groups() or self._add_location(local)
        downstream = self._find_straggler(wait, now)
        if downstream is None or downstream.state == "unknown":
            return local
        if downstream.rank == self._rank and downstream.state != "unreachable":
            return local  # An old reply from this rank has come back around a cycle.
        # If a signal handler blocks during a wait, this rank appears to keep waiting even after its
        # message arrives. That looks like a cycle of waiting ranks, but the real cause is the
        # handler.
        if local.state == "signaled" and downstream.state == "waiting":
            return local
        return downstream

    def _add_location(self, local: Straggler) -> Straggler:
        """Add the current code location of the user's thread to this rank's description."""
        thread = self._activity.thread
        location = "" if thread is None else locate_thread(thread)
        if not location:
            return local
        return local._replace(text=f"{local.text}. Rank {self._rank} is now {location}")

    def _find_in_other_groups(self) -> Straggler | None:
        """Report this rank as "held up" if an unreachable rank blocks it in another group."""
        for other in _running.copy():
            found = other._straggler
            if found is None:
                continue
            if found.state in ("unreachable", "held up"):
                text = f"rank {self._rank} is held up in another process group, where {found.text}"
                return Straggler("held up", self._rank, text, is_lost=found.is_lost)
        return None

    def _latest_reply(self, peer: int, wait: Wait) -> _Reply | None:
        """Return a peer's latest reply, unless it belongs to an earlier wait."""
        reply = self._replies.get(peer)
        if reply is None or reply.probed_at < wait.since:
            return None
        return reply

    def _reply_timeout(self, peer: int) -> float:
        """Return how many seconds ``peer`` has to reply before it's considered overdue."""
        samples = self._round_trips.get(peer, [])
        if len(samples) < 2:  # Don't trust a single sample, which may have been delayed.
            return reply_timeout(self._detector.health.round_trip)
        return reply_timeout(samples[0])

    def _failure_delay(self, peer: int) -> float:
        """Return how many seconds a failing rank should wait for a message from ``peer``."""
        return min(self._reply_timeout(peer), _MAX_FAILURE_DELAY)

    def _find_straggler(self, wait: Wait, now: float) -> Straggler | None:
        """Return the straggler behind a wait, or ``None`` if the first reply may still arrive."""
        peer = wait.peer
        if peer is None:
            return Straggler("unknown", self._rank, "the ranks are still connecting")
        probed_at = self._probed_at(peer, wait)
        unresponsive_for = 0.0 if probed_at is None else now - probed_at
        # Allow more time during a long wait, so that a peer that briefly holds the GIL isn't
        # reported as lost.
        waited = now - wait.since
        limit = max(self._reply_timeout(peer), waited / 10)
        if unresponsive_for > limit:
            return self._describe_unresponsive(wait, unresponsive_for)

        reply = self._latest_reply(peer, wait)
        if reply is None:
            return None
        return reply.straggler

    def _probed_at(self, peer: int, wait: Wait) -> float | None:
        """Return when we sent the probe or connection request that ``peer`` hasn't answered."""
        if wait.is_connecting:
            return wait.since
        return self._pending_probes.get(peer)

    def _describe_unresponsive(self, wait: Wait, seconds: float) -> Straggler:
        """Describe an unresponsive peer, using the status that it published."""
        peer = wait.peer
        assert peer is not None
        text = f"rank {self._rank} cannot reach rank {peer}"
        # If the peer reported this link as broken in the store, it must still be running.
        this_link = [(self._rank, peer), (peer, self._rank)]
        if self._detector.peer_status(wait).broken_link in this_link:
            text += ", although both are running, so the network between them is down or congested"
        else:
            text += f", which has not responded for {seconds:.0f} s"
            if self._detector.health.is_unresponsive:
                text += ", and neither has the store"
        # If a peer on this node had died, its sockets would have closed.
        is_lost = not self._host.is_on_this_node(peer)
        return Straggler("unreachable", peer, text, prober=self._rank, is_lost=is_lost)

    # ---- warnings and failures -------------------------------------------------------------------

    def _warn(self, wait: Wait, straggler: Straggler, now: float) -> None:
        """Warn about a long wait, but only if it's much longer than the last one we reported."""
        waited = now - wait.since
        threshold = self._warn_after.get(straggler.state, _first_warning_delay(straggler))
        if waited <= threshold:
            return
        if straggler.state == "unreachable" and now < self._last_reachable + _MIN_UNREACHABLE:
            return
        self._warn_after[straggler.state] = _WARN_FACTOR * waited
        if self._host.size - 1 <= reporting.MAX_WARNING_RANKS:
            self._log_wait(wait, straggler, waited)
        else:  # Counting warnings uses the store, so keep it off the polling thread.
            log = partial(self._log_wait_unless_others_have, wait, straggler, waited)
            start_daemon(log, "collectives-warning")

    def _log_wait_unless_others_have(self, wait: Wait, straggler: Straggler, waited: float) -> None:
        """Log a long wait, unless enough other ranks have already logged a similar one."""
        magnitude = int(math.log10(max(waited, 1)))
        count = self._detector.count_warning(f"{straggler.state}/{magnitude}")
        if count is None:  # The store is unavailable, so only the straggler's direct peers warn.
            is_chosen = straggler.rank == wait.peer
        else:
            is_chosen = reporting.is_first_to_warn(count)
        if is_chosen:
            self._log_wait(wait, straggler, waited)

    def _log_wait(self, wait: Wait, straggler: Straggler, waited: float) -> None:
        _log.warning(
            "torch-collectives: rank %d has waited %.0f s of %g s in %s.\n%s %s\n    %s.",
            self._rank,
            waited,
            wait.timeout,
            wait.label,
            UNLESS_SLOW,
            _hint(wait, straggler),
            straggler.text,
        )

    def find_cause(self, error: Exception, wait: Wait | None) -> Cause:
        """Return the root cause of an error that interrupted one of this rank's exchanges."""
        if isinstance(error, ConnectionLostError):
            # Over gloo, the exit message always arrives before the connection closes. But a Unix
            # socket can close first, so give the message time to arrive.
            self.wait_for_exit(error.peer)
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
            reason = self._detector.read_exit_reason(error.peer)
        if reason:
            status = self._activity.status(wait)._replace(peer=error.peer)
            return Cause("PeerLost", self._rank, status.describe_exited_peer(self._rank, reason))
        text = f"rank {error.peer} exited or closed its connection. Check its logs."
        return Cause("PeerLost", self._rank, text, is_rank_lost=True)

    def _explain_timeout(self, wait: Wait) -> Cause:
        """Return the cause for a wait that timed out, to be raised as ``ExchangeTimeout``."""
        straggler = self._wait_for_straggler(wait)
        text = (
            f"rank {self._rank} got no response from rank {wait.peer} within {wait.timeout:g} s:"
            f" {straggler.text}.\n{LONGER_TIMEOUT} Otherwise: {_hint(wait, straggler)}"
        )
        return Cause(
            "ExchangeTimeout",
            self._rank,
            text,
            broken_link=straggler.broken_link,
            is_rank_lost=straggler.is_lost,
        )

    def _wait_for_straggler(self, wait: Wait) -> Straggler:
        """Return the straggler behind a timed-out wait, waiting for a status reply if necessary.

        The reply has normally arrived already, unless the exchange's timeout was very short.
        """
        peer = wait.peer
        assert peer is not None
        while True:
            now = time.monotonic()
            with self._lock:
                self._receive_status_messages(wait, now)
                self._send_probe(peer, wait, now)
                straggler = self._find_straggler(wait, now)
                probed_at = self._probed_at(peer, wait)
            if straggler is not None:
                return straggler
            if probed_at is None:  # Another thread closed the transport.
                return Straggler("unknown", self._rank, "this rank has closed its connections")
            unresponsive_for = now - probed_at
            if unresponsive_for > _MAX_FAILURE_DELAY:
                return self._describe_unresponsive(wait, unresponsive_for)
            time.sleep(_POLL_INTERVAL / 5)

    # ---- exit messages ---------------------------------------------------------------------------

    def send_exit_message(self, cause: Cause | None) -> None:
        """Tell all peers why the group failed or, if ``cause`` is ``None``, why we're exiting.

        Only the first call has an effect.
        """
        if cause is None:
            exit_message = encode(ExitMessage(cause=None, exit_reason=self._activity.exit_reason))
        else:
            exit_message = _encode_cause(cause)
        self._host.links.send_exit_messages(exit_message)
        if self._notified_at is None:
            self._notified_at = time.monotonic()

    def wait_for_confirmations(self, peers: Iterable[int], cause: Cause) -> None:
        """After a failure, wait until these peers confirm our exit message or are overdue."""
        assert self._notified_at is not None
        for peer in peers:
            if not self._is_unreachable(peer, cause):
                deadline = self._notified_at + self._failure_delay(peer)
                self._host.links.wait_for_exit_message(peer, deadline)

    def wait_for_delivery(self) -> None:
        """Wait for all peers to confirm our exit message. Otherwise, we'd seem to have crashed.

        We wait longer for a peer if we recently sent it data.
        """
        assert self._notified_at is not None
        for peer in self._host.links.peers:
            message_deadline = self._notified_at + self._reply_timeout(peer)
            data_deadline = self._host.last_sent.get(peer, -math.inf) + _DELIVERY_TIMEOUT
            self._host.links.wait_for_exit_message(
                peer, deadline=max(message_deadline, data_deadline)
            )

    def wait_for_exit(self, peer: int) -> None:
        """Wait briefly for an explanation of why ``peer`` is gone."""
        deadline = time.monotonic() + self._failure_delay(peer)
        links = self._host.links
        links.wait_for_exit_message(peer, deadline)
        # Without a link there's no exit message, but other ranks forward a failed peer's cause.
        for _ in poll_until(deadline, _POLL_INTERVAL):
            if not links.peers or peer in links or self.received_cause() is not None:
                return

    def _is_unreachable(self, peer: int, cause: Cause) -> bool:
        """Return whether the broken link in ``cause`` prevents ``peer`` from replying to us."""
        if cause.broken_link is None:
            return False
        prober, unresponsive = cause.broken_link
        if unresponsive == self._rank:
            return peer == prober
        return peer == unresponsive

    def received_cause(self) -> Cause | None:
        """Return the first failure cause received from a peer, and forward it if it's new."""
        with self._lock:
            exit_messages = list(self._receive_exit_messages().values())
            for peer, data in self._host.links.receive_causes().items():
                exit_messages.append(self._parse_exit_message(peer, data))
            for exit_message in exit_messages:
                if self._received_cause is None and exit_message.cause is not None:
                    self._received_cause = exit_message.cause
                    self._host.links.forward_cause(_encode_cause(exit_message.cause))
            return self._received_cause

    def exit_reason(self, peer: int) -> ExitReason | None:
        """Return why a peer exited cleanly, if its exit message has arrived."""
        exit_message = self._receive_exit_messages().get(peer)
        if exit_message is None:
            return None
        return exit_message.exit_reason

    def _receive_exit_messages(self) -> dict[int, ExitMessage]:
        with self._lock:
            arrived = self._host.links.confirm_exit_messages()
            for peer, data in arrived.items():
                if peer not in self._exit_messages:
                    self._exit_messages[peer] = self._parse_exit_message(peer, data)
            return dict(self._exit_messages)

    def _parse_exit_message(self, peer: int, data: bytes) -> ExitMessage:
        what = f"the exit message from rank {peer} to rank {self._rank}"
        try:
            return parse(ExitMessage, data, what)
        except MalformedRecord as error:
            cause = Cause.from_error(error, self._rank)
            return ExitMessage(cause)


# One for each group in this process. A probe reads the others to see if another group is stalled.
_running: set[StatusProbe] = set()


def _encode_cause(cause: Cause) -> bytes:
    text = shorten(cause.text, MAX_EXIT_MESSAGE_BYTES - _RECORD_OVERHEAD_BYTES)
    return encode(ExitMessage(cause._replace(text=text)))


def _parse_reply(peer: int, data: bytes) -> Straggler:
    try:
        return parse(Straggler, data, f"the status reply from rank {peer}")
    except MalformedRecord as error:
        text = str(error).removesuffix(".")
        return Straggler("unknown", peer, text)


def _first_warning_delay(straggler: Straggler) -> float:
    """Return how long to wait before first warning about a straggler in this state, in seconds."""
    if straggler.state == "signaled":  # The job may have only seconds left.
        return 0.0
    if straggler.state == "unknown":  # Connecting can take a long time in a large job.
        return _WARN_FACTOR * WARN_AFTER
    return WARN_AFTER


def _hint(wait: Wait, straggler: Straggler) -> str:
    """Suggest what to check if the straggler isn't just slow, for a warning or timeout error."""
    if straggler.state == "unreachable":
        return (
            f"Check that rank {straggler.rank}'s node is up and reachable from rank"
            f" {straggler.prober}'s node. {reporting.see_docs('errors.md#lost-rank')}"
        )
    if straggler.state == "held up":
        return f"See the error on rank {straggler.rank}. Each group numbers its ranks separately."
    if straggler.state == "signaled":
        return (
            "If the handler calls a collective, set a flag there instead, and check it in the"
            " training loop."
        )
    if wait.payload:
        return "Check that rank's logs."
    label = wait.label
    hint = hint_for_missing_rank(label.description, label.position)
    if label.description.is_backward and not label.position.unjoined:
        # The user already calls join, so the peer is more likely stuck before its backward pass.
        return f"Check whether that rank is blocked in a call that only some ranks make. {hint}"
    return hint
