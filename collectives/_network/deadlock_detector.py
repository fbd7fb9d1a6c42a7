"""Detects stalled exchanges that can never complete, and shares the first cause of a failure.

When two ranks are talking to each other, their envelopes reveal any mismatch. This module covers
the remaining case: a rank is waiting for an envelope that will never be sent, because its peer
exited, closed the Exchange, or is stuck in a cycle of waiting ranks. Only the peer can tell whether
it's just running late, so the waiting rank checks with it through these store keys:

``status/<rank>``  What the rank is doing. Written after it has waited for one second.
``left/<rank>``    A rank that's waiting for ``<rank>``, which has exited or closed an Exchange.
``cycle/<rank>``   A rank that's waiting for ``<rank>`` in a suspected cycle.
``stream/<rank>``  The latest ranks with an unposted payload that may block ``<rank>``'s stream.
``cause``          Why the group failed. The first rank to write it wins.
``warned/<kind>``  How many ranks have waited long enough to warn. Only a few actually log it.

For example, suppose that ranks 0 and 1 are waiting for each other:

1. Both ranks stall and publish a status that identifies their peer.
2. One of them, say rank 0, follows the chain of statuses and ends up back at itself. The statuses
   may be out of date, so it requests confirmation by writing 0 to ``cycle/1`` and 1 to ``cycle/0``.
3. Each rank finds the request under its own key and checks that it hasn't sent the message the
   other rank is waiting for. It confirms this in the ``blocks`` field of its next status.
4. Rank 0 sees both confirmations and writes the ``cause``, which unblocks both ranks.

A rank that isn't waiting may just be in the middle of a long step, so it doesn't touch the store
until it exits or receives a status probe from a peer.

None of the detector's conclusions depend on how long a response takes. Its own thread may block on
the store indefinitely, so other threads must only access the store through ``StoreHealth.attempt``.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from .._protocol.description import digest, format_ranks
from .._protocol.diagnosis import Diagnosis, RankCall, diagnose, hint_for_missing_rank
from .._protocol.records import malformed, parse
from .._runtime.polling import poll_until
from .._runtime.settings import stall_seconds
from .._runtime.timeouts import reply_timeout, start_daemon
from ..errors import MalformedRecord
from .checked_store import CheckedStore
from .progress import Activity, SequenceNumbers, Wait
from .status import Cause, ExitReason, PublishedStatus, Status

_log = logging.getLogger("collectives")

_READERS = "cause/readers"  # The rendezvous has its own keys under the same prefix.
_MAX_HOPS = 64  # Maximum number of statuses to follow, and so the longest cycle we can detect.
_MAX_PENDING_SENDERS = 8  # Maximum number of entries under each ``stream/<rank>`` key.
_MAX_LISTED = 8  # Maximum number of ranks in a cycle to list, with their exchanges, in an error.

# All durations are in seconds.
_POLL_INTERVAL = 0.25
_MAX_POLL_INTERVAL = 2.0
_READERS_POLL_INTERVAL = 0.02


def poll_interval(elapsed: float) -> float:
    """Return the number of seconds until the next poll, for a wait that has lasted ``elapsed``.

    The longer a stall lasts, the less likely it is to change, so we back off to reduce the load on
    the store.
    """
    stalled = elapsed - stall_seconds()
    return min(_MAX_POLL_INTERVAL, stalled / 8)


class _PendingSender(NamedTuple):
    """A rank that hasn't yet posted its payload for the exchange with this sequence number."""

    rank: int
    sequence_number: int


class DeadlockDetector:
    """Proves that one of a connection's waits can never finish. ``StatusProbe`` finds dead peers.

    Args:
        store: The keys that are reserved for this connection.
        activity: What this rank is doing.
        sequence: The messages that this rank has sent.
        on_failure: Called by :meth:`poll` with the cause, to interrupt this rank's wait.
    """

    def __init__(
        self,
        store: CheckedStore,
        activity: Activity,
        sequence: SequenceNumbers,
        on_failure: Callable[[Cause], None],
    ) -> None:
        self.health = store.health
        self._rank = store.rank
        self._size = store.size
        self._activity = activity
        self._sequence = sequence
        self._store = store
        self._on_failure = on_failure
        self._published = Status()
        self._publish_lock = threading.Lock()
        self._last_seen: object = None  # The exchange and wait seen at the last poll.
        self._was_probed = False  # Whether a peer has probed this rank since _last_seen changed.
        self._broken_link: tuple[int, int] | None = None
        self._unchanged_since = 0.0
        self._next_poll = 0.0
        self._peer_status: tuple[Wait | None, Status] = None, Status()
        self._has_warned = False
        self._stopped = threading.Event()

    def start(self, alive: Callable[[], bool], on_destroyed: Callable[[], None]) -> None:
        """Start a polling thread that calls ``on_destroyed`` and exits if ``alive()`` is false."""

        def watch() -> None:
            while not self._stopped.wait(min(_POLL_INTERVAL, stall_seconds() / 4)):
                if not alive():
                    on_destroyed()
                    return
                with suppress(RuntimeError, ValueError):  # Without the store, timeouts still apply.
                    self.poll(time.monotonic())

        start_daemon(watch, "collectives-deadlock-detector")

    def stop(self) -> None:
        """Tell the polling thread to exit as soon as its current store request returns."""
        self._stopped.set()

    # ---- called by other threads -----------------------------------------------------------------

    def record_probe(self) -> None:
        """Record a status probe from a stalled peer, which turns on deadlock detection here."""
        self._was_probed = True

    def record_broken_link(self, link: tuple[int, int] | None) -> None:
        """Record the broken link that this rank is stuck behind, if any, for its next status."""
        self._broken_link = link

    def share(self, cause: Cause) -> Cause:
        """Publish a cause unless another rank already did, and return whichever came first."""
        published = self.health.attempt(partial(self._set_cause, cause))
        return published or cause

    def announce_exit(self) -> None:
        """Announce that this rank is done with exchanges. Only ranks waiting for it will fail."""
        if not self._published.exit_reason:
            status = self._activity.status(wait=None)
            self.health.attempt(partial(self._publish, status))

    def wait_for_readers(self) -> None:
        """After a failure, keep the store alive until every rank has called this method.

        The store usually goes away when rank 0 exits, and it's the only place where a rank that has
        no connections can find the cause.
        """
        self.health.attempt(partial(self._store.increment, _READERS))
        if self._rank != 0:
            return
        # Allow enough time for a waiting rank to stall and then make a few requests.
        seconds = stall_seconds() + reply_timeout(2 * self.health.round_trip)
        for _ in poll_until(time.monotonic() + seconds, _READERS_POLL_INTERVAL):
            readers = self.health.attempt(partial(self._store.count, _READERS))
            if readers is None or readers >= self._size:
                return

    def peer_status(self, wait: Wait) -> Status:
        """Return the status of the peer in ``wait``, as of the last poll. Never blocks."""
        polled_wait, status = self._peer_status
        return status if polled_wait is wait else Status()

    def read_exit_reason(self, rank: int) -> ExitReason | None:
        """Return the reason that ``rank`` published when it exited, if the store has one."""
        status = self.health.attempt(partial(self._get_status, rank))
        return None if status is None else status.exit_reason

    def count_warning(self, kind: str) -> int | None:
        """Count this rank as one that wants to log a ``kind`` warning, and return the total.

        Returns ``None`` if the counter in the store can't be updated.
        """
        return self.health.attempt(partial(self._store.increment, f"warned/{kind}"))

    # ---- the detector's thread -------------------------------------------------------------------

    def poll(self, now: float) -> None:
        """Check this rank's progress once. Avoids the store while exchanges keep completing."""
        wait = self._activity.wait  # Read this before any sequence number (see progress.py).
        seen = (self._activity.latest, wait)
        if seen != self._last_seen:
            self._last_seen = seen
            self._was_probed = False
            self._unchanged_since = now if wait is None else wait.since
            self._next_poll = 0.0

        elapsed = now - self._unchanged_since
        is_working = wait is None and not self._was_probed and not self._activity.exit_reason
        if is_working or elapsed < stall_seconds():
            if self._published.peer is not None:  # The store still shows a wait that's finished.
                self._publish(self._activity.status(wait=None))
            return
        if now < self._next_poll:
            return
        self._next_poll = now + poll_interval(elapsed)

        cause = self._find_cause(wait)
        # The wait may have ended while this thread was using the store.
        if cause is not None and self._activity.wait is wait:
            first_cause = self._set_cause(cause)
            self._on_failure(first_cause)

    def _find_cause(self, wait: Wait | None) -> Cause | None:
        """Publish this stalled rank's status, and return a cause if the group has to fail."""
        status = self._activity.status(wait)
        if wait is not None:
            status = status._replace(broken_link=self._broken_link)
        if self._activity.has_streams:
            status = self._track_streams(status, wait)
        if status.peer is not None:
            status = self._confirm_cycle(status)
        self._publish(status)

        cause = self._find_waiter_after_exit(status)
        if cause is None and wait is not None:
            cause = self._read(Cause, "cause")
            self._check_peer(wait)
        return cause or self._find_cycle(status)

    def _blocked_rank(self, key_prefix: str) -> PublishedStatus | None:
        """Return a rank that asked whether we're blocking it, but only if we really are.

        We're blocking it if it's waiting for a message that we haven't sent yet.

        Args:
            key_prefix: Which kind of request to look for, either "left" or "cycle".
        """
        rank = self._read(int, f"{key_prefix}/{self._rank}")
        if rank is None:
            return None
        waiter = self._get_status(rank)
        if waiter.peer != self._rank:
            return None
        if self._sequence.has_sent(rank, waiter.sequence_number, payload=waiter.payload):
            return None
        return PublishedStatus(rank, waiter)

    # ---- streams ---------------------------------------------------------------------------------

    def _track_streams(self, status: Status, wait: Wait | None) -> Status:
        """Account for waits on device streams, which are invisible to the host.

        A rank that's waiting for an envelope hasn't posted its payloads yet, so it notifies the
        peers that expect those payloads. If one of those peers has already posted its side, we
        treat it as waiting, since it may be blocked synchronizing with its device.
        """
        if wait is None or wait.peer is None:
            return self._add_stream_wait(status)
        self._announce_unposted_payloads(wait)
        return status

    def _announce_unposted_payloads(self, wait: Wait) -> None:
        """Notify this exchange's peers that we haven't posted its payloads yet."""
        for peer, number in self._activity.blocked_peers(wait).items():
            # Multiple stalled ranks may write this key. Keep their entries, because only the key's
            # owner knows which of them its stream is waiting for. If a concurrent update drops an
            # entry, the next poll writes it again.
            earlier = self._get_pending_senders(peer)
            others = [sender for sender in earlier if sender.rank != self._rank]
            senders = [_PendingSender(self._rank, number), *others]
            self._store.write(f"stream/{peer}", senders[:_MAX_PENDING_SENDERS])

    def _add_stream_wait(self, status: Status) -> Status:
        """Mark the status as waiting if we posted our side of a payload but the peer hasn't."""
        for peer, number in self._get_pending_senders(self._rank):
            if self._sequence.has_sent(peer, number, payload=True):
                return status._replace(
                    peer=peer, sequence_number=number, payload=True, in_stream=True
                )
        return status

    # ---- ranks that have exited ------------------------------------------------------------------

    def _find_waiter_after_exit(self, status: Status) -> Cause | None:
        """Return a failure cause if a rank is waiting for an exchange that we'll never run.

        That happens if this rank has exited, or has closed the Exchange that the other rank is
        using.
        """
        if not (status.exit_reason or status.has_closed):
            return None
        blocked = self._blocked_rank("left")
        if blocked is None:
            return None
        rank, waiter = blocked
        if status.exit_reason:
            return self._peer_lost(rank, waiter, status.exit_reason)

        # Two ranks identify an Exchange by the last sequence number it used between them.
        last_numbers = [numbers.get(rank) for numbers in self._activity.closed.copy()]
        if waiter.previous not in last_numbers:
            return None
        # Payloads and backward exchanges can still be sent after close().
        if waiter.payload or waiter.description.is_backward:
            return None
        reason = ExitReason("closed that Exchange", self._activity.num_exchanges)
        return self._peer_lost(rank, waiter, reason)

    def _check_peer(self, wait: Wait) -> None:
        """If the peer exited or closed an Exchange, ask it whether this wait can still finish."""
        if wait.peer is None:
            return
        status = self._get_status(wait.peer)
        self._peer_status = wait, status
        if status.exit_reason or status.has_closed:
            self._store.write(f"left/{wait.peer}", self._rank)

    def _peer_lost(self, rank: int, waiter: Status, reason: ExitReason) -> Cause:
        text = waiter.describe_exited_peer(rank, reason)
        return Cause("PeerLost", self._rank, text)

    # ---- cycles ----------------------------------------------------------------------------------

    def _confirm_cycle(self, status: Status) -> Status:
        """Return the status, with ``blocks`` set if we can confirm a wait in a suspected deadlock.

        Another rank requests this through the store. We confirm the wait if it's for a message that
        this rank hasn't sent yet.
        """
        blocked = self._blocked_rank("cycle")
        if blocked is None:
            return status
        edge = blocked.status.edge(blocked.rank)
        return status._replace(blocks=edge)

    def _find_cycle(self, status: Status) -> Cause | None:
        """Return a cause if this rank is in a cycle of waits that every rank in it has confirmed.

        Statuses may be out of date, so a cycle in the statuses doesn't prove anything by itself. A
        confirmation, however, guarantees that one wait can't finish before the next wait in the
        cycle does. Once all of them are confirmed, no wait can finish first, so the ranks are
        deadlocked. A waiting stream doesn't necessarily block its host, but the cycle still proves
        that the calls are out of order.
        """
        cycle = [PublishedStatus(self._rank, status)]
        for member in self._follow(status):
            # Only one rank needs to find the cycle, so leave it to the one with the smallest
            # digest. Digests are effectively random, so most ranks stop after a few statuses.
            if digest(member.rank) < digest(self._rank):
                return None
            cycle.append(member)
        last = cycle[-1]
        if last.status.peer != self._rank:
            return None

        is_confirmed = True
        for waiter, awaited in _pairs_around(cycle):
            edge = waiter.status.edge(waiter.rank)
            if awaited.status.blocks != edge:
                is_confirmed = False
                self._store.write(f"cycle/{awaited.rank}", waiter.rank)
        if not is_confirmed:
            return None
        return Cause("ExchangeMismatch", self._rank, _describe_cycle(cycle))

    def _follow(self, status: Status) -> Iterator[PublishedStatus]:
        """Follow the chain of waits from ``status``, yielding each rank with its status."""
        visited = {self._rank}
        while len(visited) < _MAX_HOPS:
            rank = status.peer
            if rank is None or rank in visited:
                return
            visited.add(rank)
            status = self._get_status(rank)
            yield PublishedStatus(rank, status)

    # ---- store access ----------------------------------------------------------------------------

    def _publish(self, status: Status) -> None:
        # Don't let a poll that started before the exit overwrite the exit reason.
        with self._publish_lock:
            status = status._replace(exit_reason=self._activity.exit_reason)
            if status != self._published:
                self._store.write(f"status/{self._rank}", status)
                self._published = status

    def _get_status(self, rank: int) -> Status:
        return self._read(Status, f"status/{rank}") or Status()

    def _get_pending_senders(self, rank: int) -> list[_PendingSender]:
        """Return the ranks with unposted payloads for ``rank``, most recent first."""
        return self._read(list[_PendingSender], f"stream/{rank}") or []

    def _set_cause(self, cause: Cause) -> Cause:
        """Publish a cause unless one is already set, and return whichever came first."""
        published = self._store.write_if_unset("cause", cause)
        first = self._parse(Cause, "cause", published)
        return first or cause

    def _read[T](self, kind: type[T], key: str) -> T | None:
        data = self.health.read(self._store.raw, key)
        if data is None:
            return None
        return self._parse(kind, key, data)

    def _parse[T](self, kind: type[T], key: str, data: bytes) -> T | None:
        """Parse a record. If it's malformed, log a warning and return ``None``.

        These records are only used to diagnose stalls, so a bad one shouldn't bring down a job that
        may be healthy.
        """
        what = self._store.describe(key)
        try:
            record = parse(kind, data, what)
            if isinstance(record, Cause) and not record.text.strip():
                raise malformed(what, data, "expected a message")
        except MalformedRecord as error:
            if not self._has_warned:
                self._has_warned = True
                _log.warning("%s", error)
            return None
        return record


def _pairs_around[T](cycle: list[T]) -> Iterator[tuple[T, T]]:
    """Pair each item with the next, e.g. ``[a, b, c]`` gives ``[(a, b), (b, c), (c, a)]``."""
    return pairwise([*cycle, cycle[0]])


def _describe_cycle(cycle: list[PublishedStatus]) -> str:
    """Return the error message for a cycle that begins with this rank."""
    ranks = sorted(member.rank for member in cycle)
    waiting = f"{format_ranks(ranks)} are waiting for each other"
    diagnosis = _diagnose_cycle(cycle)
    if diagnosis is None:
        local_status = cycle[0].status
        hint = hint_for_missing_rank(local_status.description, local_status.position)
        text = f"{waiting}.\n{hint}"
    else:
        text = f"{diagnosis.problem}.\n{diagnosis.hint}\n    {waiting}:"
    for rank, status in cycle[:_MAX_LISTED]:
        text += f"\n    rank {rank} is waiting for rank {status.peer} in {status.exchange}"
    return text


def _diagnose_cycle(cycle: list[PublishedStatus]) -> Diagnosis | None:
    """Return the most informative difference between any rank's call and its peer's call."""
    sides = [RankCall(rank, status.description, status.position) for rank, status in cycle]
    in_same_step = []
    in_different_steps = []
    for waiter, peer in _pairs_around(sides):
        if waiter.position.step_key == peer.position.step_key:
            in_same_step.append((waiter, peer))
        else:
            in_different_steps.append((waiter, peer))
    # Distant ranks can legitimately be a step apart, so prefer differences within the same step.
    for waiter, peer in in_same_step + in_different_steps:
        diagnosis = diagnose(waiter, peer)
        if diagnosis is not None:
            return diagnosis
    return None
