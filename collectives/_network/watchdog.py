"""Detects stalled exchanges that can never complete, and shares the first cause of a failure.

Envelopes reveal a mismatch between two ranks that address each other. What remains is a rank that
waits for an envelope that will never be sent, because its peer has exited, has closed the Exchange,
or is itself waiting, in a cycle. Only that peer knows whether it is merely late, so the waiting
rank asks the peer through these keys of the store:

``status/<rank>``  What a rank is doing. It is written after a second of waiting.
``left/<rank>``    Who waits for ``<rank>``, although ``<rank>`` has exited or closed an Exchange.
``cycle/<rank>``   Who waits for ``<rank>``, in what looks like a cycle.
``stream/<rank>``  The latest ranks to hold back a payload for which this rank's stream may wait.
``cause``          Why the group has failed. The first rank to write it wins.
``warned/<kind>``  How many ranks have waited long enough to log a warning. Only a few do log it.

For example, rank 0 waits for rank 1, and rank 1 waits for rank 0:

1. Both stall, and publish a status that names their peer.
2. One of them, say rank 0, follows the statuses and arrives back at itself. The statuses may be out
   of date, so it asks for confirmations: it writes 0 to ``cycle/1`` and 1 to ``cycle/0``.
3. Each rank finds the request under its own key, and checks that it has not sent what the other
   rank waits for. It confirms that in the field ``blocks`` of its next status.
4. Rank 0 sees both confirmations and writes the ``cause``, which ends the waits of both ranks.

A rank that is not waiting may just have a long step, so it leaves the store alone until it exits
or receives a status probe from a peer.

No verdict here depends on how long an answer takes. The watchdog's own thread may block in the
store indefinitely, so other threads use the store only through ``StoreHealth.attempt``.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from .._protocol.description import digest, format_ranks
from .._protocol.diagnosis import Diagnosis, RankCall, diagnose, hint_for_missing_rank
from .._protocol.records import (
    add_to_counter,
    malformed,
    parse,
    write_record,
    write_record_if_unset,
)
from .._runtime.settings import stall_seconds
from .._runtime.timeouts import reply_timeout, start_daemon
from .._utils.reporting import RankAndSize, at_rank
from ..errors import MalformedRecord
from .progress import Cause, ExitReason, PublishedStatus, Status
from .store_health import StoreHealth

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

    from .progress import Progress, Wait

T = TypeVar("T")

_log = logging.getLogger("collectives")

_READERS = "cause/readers"  # The rendezvous has keys of its own under the same prefix.
_MAX_HOPS = 64  # The most statuses that a rank follows, and thus the longest cycle that is found.
_MAX_PENDING_SENDERS = 8  # Maximum number of entries under each ``stream/<rank>`` key.
_MAX_LISTED = 8  # The most ranks of a cycle whose exchanges an error shows.

# All durations are in seconds.
_POLL_INTERVAL = 0.25
_MAX_POLL_INTERVAL = 2.0
_READERS_POLL_INTERVAL = 0.02


def poll_interval(elapsed: float) -> float:
    """Return the seconds until the next look at a wait that has lasted ``elapsed`` seconds.

    The longer a stall lasts, the less likely it is to change, so the load on the store falls.
    """
    stalled = elapsed - stall_seconds()
    return min(_MAX_POLL_INTERVAL, stalled / 8)


class _PendingSender(NamedTuple):
    """A rank that has yet to post the payload of the exchange with this sequence number."""

    rank: int
    sequence_number: int


class Watchdog:
    """Monitors the exchanges of one connection.

    Args:
        rank: The rank of this process.
        size: The number of ranks.
        progress: The progress of this rank.
        store: A store reserved for this connection.
        on_failure: Called by :meth:`poll` with the cause, to end this rank's wait.
        health: What the process knows about the responsiveness of that store.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        progress: Progress,
        store: Store,
        on_failure: Callable[[Cause], None],
        health: StoreHealth | None = None,
    ) -> None:
        self.health = health or StoreHealth()
        self._rank = rank
        self._size = size
        self._progress = progress
        self._store = store
        self._on_failure = on_failure
        self._published = Status()
        self._publish_lock = threading.Lock()
        self._activity: object = None  # The exchange and the wait that the last poll saw.
        self._was_probed = False  # Whether a peer has probed this rank during that activity.
        self._unchanged_since = 0.0
        self._next_poll = 0.0
        self._peer_status: tuple[Wait | None, Status] = None, Status()
        self._has_warned = False
        self._stopped = threading.Event()

    def start(self, alive: Callable[[], bool], on_destroyed: Callable[[], None]) -> None:
        """Poll on a thread, which calls ``on_destroyed`` and ends once ``alive()`` is false."""

        def watch() -> None:
            while True:
                interval = min(_POLL_INTERVAL, stall_seconds() / 4)
                if self._stopped.wait(interval):
                    return
                if not alive():
                    on_destroyed()
                    return
                with suppress(RuntimeError, ValueError):  # Without the store, timeouts still apply.
                    self.poll(time.monotonic())

        start_daemon(watch, "collectives-watchdog")

    def stop(self) -> None:
        """Let the thread end, as soon as the store has answered its current request."""
        self._stopped.set()

    # ---- called by other threads -----------------------------------------------------------------

    def record_probe(self) -> None:
        """Take part in proofs from now on, because a peer has stalled."""
        self._was_probed = True

    def share(self, cause: Cause) -> Cause:
        """Publish a cause unless another rank already has, and return the published one."""
        published = self.health.attempt(partial(self._set_cause, cause))
        return published or cause

    def announce_exit(self) -> None:
        """Publish that this rank will post no more exchanges. Only ranks that wait for it fail."""
        if not self._published.exit_reason:
            status = self._progress.status(wait=None)
            self.health.attempt(partial(self._publish, status))

    def wait_for_readers(self) -> None:
        """Keep the store alive until all ranks have called this, having learned of the failure.

        The store usually ends with rank 0. A rank without connections can learn the cause only
        there.
        """
        self.health.attempt(partial(self._add, _READERS, 1))
        if self._rank != 0:
            return
        # A waiting rank first has to stall, and then needs a few requests.
        seconds = stall_seconds() + reply_timeout(2 * self.health.round_trip)
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            readers = self.health.attempt(partial(self._add, _READERS, 0))
            if readers is None or readers >= self._size:
                return
            time.sleep(_READERS_POLL_INTERVAL)

    def peer_status(self, wait: Wait) -> Status:
        """Return the status of this wait's peer as of the last poll. This never blocks."""
        polled_wait, status = self._peer_status
        return status if polled_wait is wait else Status()

    def read_exit_reason(self, rank: int) -> ExitReason | None:
        """Return the reason that ``rank`` published when it exited, if the store has one."""
        status = self.health.attempt(partial(self._get_status, rank))
        return None if status is None else status.exit_reason

    def count_warning(self, kind: str) -> int | None:
        """Increment the number of ranks with this warning. Return it, or ``None`` on failure."""
        return self.health.attempt(partial(self._add, f"warned/{kind}", 1))

    # ---- the watchdog thread ---------------------------------------------------------------------

    def poll(self, now: float) -> None:
        """Look at this rank's progress once. The store is not used while exchanges complete."""
        wait = self._progress.wait
        activity = (self._progress.latest, wait)
        if activity != self._activity:
            self._activity = activity
            self._was_probed = False
            self._unchanged_since = now if wait is None else wait.since
            self._next_poll = 0.0

        elapsed = now - self._unchanged_since
        is_working = wait is None and not self._was_probed and not self._progress.exit_reason
        if is_working or elapsed < stall_seconds():
            if self._published.peer is not None:  # The store still shows a wait that is over.
                self._publish(self._progress.status(wait=None))
            return
        if now < self._next_poll:
            return
        self._next_poll = now + poll_interval(elapsed)

        cause = self._find_cause(wait)
        # The wait may have ended while this thread was using the store.
        if cause is not None and self._progress.wait is wait:
            first_cause = self._set_cause(cause)
            self._on_failure(first_cause)

    def _find_cause(self, wait: Wait | None) -> Cause | None:
        """Publish the status of this stalled rank, and return why its group fails, if it does."""
        status = self._progress.status(wait)
        if self._progress.has_streams:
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
        """Return the rank that has asked, if it waits for something that this one has not sent.

        Args:
            key_prefix: The kind of key under which it has asked, "left" or "cycle".
        """
        rank = self._read(int, f"{key_prefix}/{self._rank}")
        if rank is None:
            return None
        waiter = self._get_status(rank)
        if waiter.peer != self._rank:
            return None
        if waiter.payload:
            last_sent = self._progress.last_matched.get(rank, 0)
        else:
            last_sent = self._progress.last_sent.get(rank, 0)
        if last_sent >= waiter.sequence_number:
            return None
        return PublishedStatus(rank, waiter)

    # ---- streams ---------------------------------------------------------------------------------

    def _track_streams(self, status: Status, wait: Wait | None) -> Status:
        """Account for the waits of streams, which the host does not see.

        A rank that waits for an envelope holds back its payloads, and tells the peers concerned. A
        rank that is told so counts as waiting, because it may be blocked in a device sync.
        """
        if wait is None or wait.peer is None:
            return self._add_stream_wait(status)
        self._announce_unposted_payloads(wait)
        return status

    def _announce_unposted_payloads(self, wait: Wait) -> None:
        """Tell the peers of this exchange that its payloads have not been posted."""
        for peer, number in self._progress.blocked_peers(wait).items():
            # Several stalled ranks may write this key. Keep their entries, because only the key's
            # owner knows which of them its stream waits for. If a concurrent update drops an entry,
            # the next poll writes it again.
            earlier = self._get_pending_senders(peer)
            others = [sender for sender in earlier if sender.rank != self._rank]
            senders = [_PendingSender(self._rank, number), *others]
            self._write(f"stream/{peer}", senders[:_MAX_PENDING_SENDERS])

    def _add_stream_wait(self, status: Status) -> Status:
        """Mark the status as waiting if this rank has posted a payload that its peer holds back."""
        for peer, number in self._get_pending_senders(self._rank):
            last_posted = self._progress.last_matched.get(peer, 0)
            if last_posted >= number:
                return status._replace(
                    peer=peer, sequence_number=number, payload=True, in_stream=True
                )
        return status

    # ---- ranks that have exited ------------------------------------------------------------------

    def _find_waiter_after_exit(self, status: Status) -> Cause | None:
        """Return the cause if a rank waits for this one, which exited or closed that Exchange."""
        if not (status.exit_reason or status.has_closed):
            return None
        blocked = self._blocked_rank("left")
        if blocked is None:
            return None
        rank, waiter = blocked
        if status.exit_reason:
            return self._peer_lost(rank, waiter, status.exit_reason)

        # Two ranks recognize the same Exchange by the sequence number of its last use between them.
        closed = list(self._progress.closed)
        last_numbers = [numbers.get(rank) for numbers in closed]
        if waiter.previous not in last_numbers:
            return None
        # A payload and the backward pass may still follow after close().
        if waiter.payload or waiter.description.is_backward:
            return None
        reason = ExitReason("closed that Exchange", self._progress.count)
        return self._peer_lost(rank, waiter, reason)

    def _check_peer(self, wait: Wait) -> None:
        """If the peer has exited or closed an Exchange, ask it whether this wait can still end."""
        if wait.peer is None:
            return
        status = self._get_status(wait.peer)
        self._peer_status = wait, status
        if status.exit_reason or status.has_closed:
            self._write(f"left/{wait.peer}", self._rank)

    def _peer_lost(self, rank: int, waiter: Status, reason: ExitReason) -> Cause:
        text = waiter.describe_exited_peer(rank, reason)
        return Cause("PeerLost", self._rank, text)

    # ---- cycles ----------------------------------------------------------------------------------

    def _confirm_cycle(self, status: Status) -> Status:
        """Return the status, with ``blocks`` set if this rank blocks the rank that has asked."""
        blocked = self._blocked_rank("cycle")
        if blocked is None:
            return status
        edge = blocked.status.edge(blocked.rank)
        return status._replace(blocks=edge)

    def _find_cycle(self, status: Status) -> Cause | None:
        """Return the cause if this rank is in a cycle of waits that all its ranks have confirmed.

        A status may be out of date, so a cycle of statuses alone proves nothing. But each
        confirmation says that a wait cannot end before the next wait in the cycle ends. With all
        confirmations, no wait can be the first to end. The wait of a stream need not block its
        host, but the cycle still proves that the calls are out of order.
        """
        cycle = [PublishedStatus(self._rank, status)]
        for member in self._follow(status):
            # It is enough if one rank finds the cycle, so leave that to the rank with the smallest
            # digest. Digests are in a random order, so most ranks stop after a few statuses.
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
                self._write(f"cycle/{awaited.rank}", waiter.rank)
        if not is_confirmed:
            return None
        return Cause("ExchangeMismatch", self._rank, _describe_cycle(cycle))

    def _follow(self, status: Status) -> Iterator[PublishedStatus]:
        """Yield the rank that ``status`` waits for, then the peer of that rank, and so on."""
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
        # A poll that began earlier must not erase the exit reason.
        with self._publish_lock:
            status = status._replace(exit_reason=self._progress.exit_reason)
            if status != self._published:
                self._write(f"status/{self._rank}", status)
                self._published = status

    def _get_status(self, rank: int) -> Status:
        return self._read(Status, f"status/{rank}") or Status()

    def _get_pending_senders(self, rank: int) -> list[_PendingSender]:
        """Return the ranks that hold back payloads from ``rank``, with the latest one first."""
        return self._read(list[_PendingSender], f"stream/{rank}") or []

    def _set_cause(self, cause: Cause) -> Cause:
        """Publish a cause unless there is one already, and return the first one."""
        with self.health.track_requests():
            published = write_record_if_unset(self._store, "cause", cause)
        first = self._parse(Cause, "cause", published)
        return first or cause

    def _add(self, key: str, increment: int) -> int:
        with self.health.track_requests(requests=2):
            return add_to_counter(self._store, key, increment, self._name(key))

    def _write(self, key: str, record: object) -> None:
        with self.health.track_requests():
            write_record(self._store, key, record)

    def _read(self, kind: type[T], key: str) -> T | None:
        data = self.health.read(self._store, key)
        if data is None:
            return None
        return self._parse(kind, key, data)

    def _parse(self, kind: type[T], key: str, data: bytes) -> T | None:
        """Return a record, or ``None`` after a warning if it is malformed.

        These records only explain stalls, so a bad record must not fail a job that may be healthy.
        """
        what = self._name(key)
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

    def _name(self, key: str) -> str:
        where = at_rank(RankAndSize(self._rank, self._size))
        return f"the value of {key!r} in the store {where}"


def _pairs_around(cycle: list[T]) -> list[tuple[T, T]]:
    """Pair each item with the next, as in ``[(a, b), (b, c), (c, a)]`` for ``[a, b, c]``."""
    successors = [*cycle[1:], cycle[0]]
    return list(zip(cycle, successors, strict=True))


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
        text += f"\n    rank {rank} waits for rank {status.peer} in {status.exchange}"
    return text


def _diagnose_cycle(cycle: list[PublishedStatus]) -> Diagnosis | None:
    """Return the most telling difference between the calls of a rank and of its peer."""
    sides = [RankCall(rank, status.description, status.position) for rank, status in cycle]
    in_same_step = []
    in_different_steps = []
    for waiter, peer in _pairs_around(sides):
        if waiter.position.step_key == peer.position.step_key:
            in_same_step.append((waiter, peer))
        else:
            in_different_steps.append((waiter, peer))
    # Distant ranks may legitimately be a step apart, so a difference within a step says more.
    for waiter, peer in in_same_step + in_different_steps:
        diagnosis = diagnose(waiter, peer)
        if diagnosis is not None:
            return diagnosis
    return None
