"""Proves that a stalled exchange can never complete, and shares the first cause of a failure.

Envelopes reveal a mismatch between two ranks that address each other. What remains is a rank that
waits for an envelope that will never be sent, because its peer has left, has closed the Exchange,
or is itself waiting, in a cycle. Only that peer can tell this from being late, so the waiting rank
asks it, through these keys of the store:

``status/<rank>``  What a rank is doing. It is written after a second without progress.
``left/<rank>``    A rank that waits for this one, which has left or has closed an Exchange.
``cycle/<rank>``   A rank that waits for this one, in what looks like a cycle.
``stream/<rank>``  The latest ranks to hold back a payload for which this rank's stream may wait.
``cause``          Why the group has failed. The first rank to write it wins.

No verdict here depends on how long an answer takes. The watchdog's own thread may block in the
store indefinitely, so other threads use it only through ``StoreHealth.attempt``.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from ..errors import MalformedRecord
from ..utils.records import add_to_counter, encode, malformed, parse
from ..utils.reporting import RankAndSize, at_rank
from ..utils.settings import stall_seconds
from ..utils.timeouts import patience, start_daemon
from .description import digest, format_ranks
from .diagnosis import Side, diagnose, remedy_for_absence
from .envelope import truncate
from .progress import Cause, Status
from .store import StoreHealth

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

    from .progress import Progress, Wait

_log = logging.getLogger("collectives")

_READERS = "cause/readers"  # The rendezvous has keys of its own under the same prefix.
_MAX_HOPS = 64  # The most statuses that a rank follows, and thus the longest cycle that is found.
_MAX_HELD_BACK = 8  # The most peers that a stalled rank tells of payloads that it holds back.
_MAX_HOLDERS = 8  # The most ranks that are remembered to hold back payloads from one rank.
_MAX_LISTED = 8  # The most ranks of a cycle whose exchanges an error shows.

# All durations are in seconds.
_POLL_INTERVAL = 0.25
_MAX_POLL_INTERVAL = 2.0
_READERS_POLL_INTERVAL = 0.02


def poll_interval(quiet: float) -> float:
    """Return the seconds until the next look at a wait that has lasted ``quiet`` seconds."""
    return min(_MAX_POLL_INTERVAL, (quiet - stall_seconds()) / 8)


class Watchdog:
    """Monitors the exchanges of one communicator.

    Args:
        rank: The rank of this process.
        size: The number of ranks.
        progress: The progress of this rank.
        store: A store reserved for this communicator.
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
        self._quiet_since = 0.0
        self._next_poll = 0.0
        self._chain: tuple[Wait | None, list[tuple[int, Status]]] = (None, [])
        self._has_warned = False
        self._stopped = threading.Event()

    def start(self, alive: Callable[[], bool], on_destroyed: Callable[[], None]) -> None:
        """Poll on a thread, which calls ``on_destroyed`` and ends once ``alive()`` is false."""

        def watch() -> None:
            while not self._stopped.wait(min(_POLL_INTERVAL, stall_seconds() / 4)):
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

    def share(self, cause: Cause) -> Cause:
        """Publish a cause unless another rank already has, and return the published one."""
        return self.health.attempt(partial(self._set_cause, cause)) or cause

    def announce_exit(self) -> None:
        """Publish that this rank will post no more exchanges. Only ranks that wait for it fail."""
        if not self._published.exit_reason:
            self.health.attempt(partial(self._publish, self._progress.status(None)))

    def wait_for_readers(self) -> None:
        """Keep the store alive until all ranks have called this, having learned of the failure.

        The store usually ends with rank 0. Ranks that are not connected have no other source.
        """
        self.health.attempt(partial(self._count_readers, 1))
        if self._rank != 0:
            return
        # A waiting rank first has to stall, and then needs a few requests.
        deadline = time.monotonic() + stall_seconds() + patience(2 * self.health.round_trip)
        while time.monotonic() < deadline:
            readers = self.health.attempt(partial(self._count_readers, 0))
            if readers is None or readers >= self._size:
                return
            time.sleep(_READERS_POLL_INTERVAL)

    def chain_of(self, wait: Wait) -> list[tuple[int, Status]]:
        """Return the peer of this wait with its status at the last poll. This never blocks.

        Where heartbeats cannot pass because a rank is connecting, the ranks beyond it follow.
        """
        polled, chain = self._chain
        return chain if polled is wait else []

    # ---- the watchdog thread ---------------------------------------------------------------------

    def poll(self, now: float) -> None:
        """Look at this rank's progress once. The store is not used while exchanges complete."""
        wait = self._progress.wait
        activity = (self._progress.latest, wait)
        if activity != self._activity:
            self._activity = activity
            self._quiet_since = now if wait is None else wait.since
            self._next_poll = 0.0
        quiet = now - self._quiet_since
        if quiet < stall_seconds():
            if self._published.peer is not None:  # That wait is over.
                self._publish(self._progress.status(None))
            return
        if now < self._next_poll:
            return
        self._next_poll = now + poll_interval(quiet)
        cause = self._find_cause(wait)
        if cause is not None and self._progress.wait is wait:
            self._on_failure(self._set_cause(cause))

    def _find_cause(self, wait: Wait | None) -> Cause | None:
        """Publish the status of this stalled rank, and return why its group fails, if it does."""
        status = self._progress.status(wait)
        if self._progress.has_streams:
            status = self._track_streams(status, wait)
        if status.peer is not None and (blocked := self._blocked_rank("cycle")):
            rank, waiter = blocked
            status = status._replace(blocks=waiter.edge(rank))
        self._publish(status)
        cause = self._find_abandoned_rank(status)
        if wait is not None:
            cause = cause or self._get_cause() or self._check_peer(status, wait)
        return cause or self._find_cycle(status)

    def _track_streams(self, status: Status, wait: Wait | None) -> Status:
        """Account for the waits of streams, which the host does not see.

        A rank that waits for an envelope holds back its payloads, and tells the peers concerned. A
        rank that is told so counts as waiting, because it may be blocked in a device sync.

        A peer may also be told by ranks for which it has posted nothing, and only it knows which
        those are. Their entries must therefore not replace the others. An entry that is lost to a
        concurrent update is written again by the next poll.
        """
        if wait is not None and wait.peer is not None:
            if wait.payload:
                return status
            held_back = list(wait.label.sequence_numbers.items())
            for peer, number in held_back[:_MAX_HELD_BACK]:
                earlier = self._get_holders(peer)
                others = [(rank, held) for rank, held in earlier if rank != self._rank]
                holders = [(self._rank, number), *others]
                self._write(f"stream/{peer}", holders[:_MAX_HOLDERS])
            return status
        for peer, number in self._get_holders(self._rank):
            if self._progress.payloads.get(peer, 0) >= number:
                return status._replace(
                    peer=peer, sequence_number=number, payload=True, in_stream=True
                )
        return status

    def _blocked_rank(self, question: str) -> tuple[int, Status] | None:
        """Return the rank that has asked, if it waits for something that has not been sent."""
        rank = self._read(int, f"{question}/{self._rank}")
        if rank is None:
            return None
        waiter = self._get_status(rank)
        sent = self._progress.payloads if waiter.payload else self._progress.envelopes
        if waiter.peer != self._rank or sent.get(rank, 0) >= waiter.sequence_number:
            return None
        return rank, waiter

    def _find_abandoned_rank(self, status: Status) -> Cause | None:
        """Return the cause if a rank waits for this one, which has left or closed that Exchange."""
        if not (status.exit_reason or status.has_closed):
            return None
        blocked = self._blocked_rank("left")
        if blocked is None:
            return None
        rank, waiter = blocked
        if status.exit_reason:
            return self._peer_lost(rank, waiter, status.exit_reason)
        last_numbers = [numbers.get(rank) for numbers in list(self._progress.closed)]
        is_closed = waiter.previous in last_numbers
        # The backward pass is still allowed after close().
        if is_closed and not waiter.payload and not waiter.description.is_backward:
            reason = f"closed that Exchange after {self._progress.format_count()}"
            return self._peer_lost(rank, waiter, reason)
        return None

    def _check_peer(self, status: Status, wait: Wait) -> Cause | None:
        """Ask a peer that has left, or has closed an Exchange, whether this wait is in vain."""
        if wait.peer is None:
            return None
        peer = self._get_status(wait.peer)
        chain = [(wait.peer, peer)]
        if wait.is_connecting or peer.is_connecting:
            chain = list(self._follow(status))
        self._chain = (wait, chain)
        if peer.exit_reason and wait.is_connecting:  # It may be gone, and unable to answer.
            return self._peer_lost(self._rank, status, peer.exit_reason)
        if peer.exit_reason or peer.has_closed:
            self._write(f"left/{wait.peer}", self._rank)
        return None

    def _peer_lost(self, rank: int, waiter: Status, reason: str) -> Cause:
        return Cause("PeerLost", self._rank, waiter.describe_abandonment(rank, reason))

    # ---- cycles ----------------------------------------------------------------------------------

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
        awaited = [*ranks[1:], self._rank]
        is_confirmed = True
        for waiter, rank in zip(ranks, awaited, strict=True):
            if cycle[rank].blocks != cycle[waiter].edge(waiter):
                is_confirmed = False
                self._write(f"cycle/{rank}", waiter)
        return self._describe_cycle(cycle) if is_confirmed else None

    def _follow(self, status: Status) -> Iterator[tuple[int, Status]]:
        """Yield the rank that ``status`` waits for, the one that this rank waits for, and so on."""
        visited = {self._rank}
        while len(visited) < _MAX_HOPS:
            rank = status.peer
            if rank is None or rank in visited:
                return
            visited.add(rank)
            status = self._get_status(rank)
            yield rank, status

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
        for rank, status in list(cycle.items())[:_MAX_LISTED]:
            text += f"\n    rank {rank} waits for rank {status.peer} in {status.exchange}"
        return Cause("ExchangeMismatch", self._rank, text)

    # ---- store access ----------------------------------------------------------------------------

    def _publish(self, status: Status) -> None:
        # A poll that began earlier must not erase the exit reason.
        with self._publish_lock:
            status = status._replace(exit_reason=self._progress.exit_reason)
            if status != self._published:
                self._write(f"status/{self._rank}", status)
                self._published = status

    def _get_status(self, rank: int) -> Status:
        status: Status | None = self._read(Status, f"status/{rank}")
        if status is None:
            return Status()
        return status._replace(description=truncate(status.description))  # diagnose() relies on it.

    def _get_holders(self, rank: int) -> list[tuple[int, int]]:
        """Return who holds back payloads from ``rank``, with sequence numbers, latest first."""
        return self._read(list[tuple[int, int]], f"stream/{rank}") or []

    def _get_cause(self) -> Cause | None:
        cause: Cause | None = self._read(Cause, "cause")
        return cause

    def _set_cause(self, cause: Cause) -> Cause:
        with self.health.waiting():
            published = self._store.compare_set("cause", "", encode(cause).decode())
        first: Cause | None = self._parse(Cause, "cause", published)
        return first or cause

    def _count_readers(self, increment: int) -> int:
        with self.health.waiting(requests=2):
            return add_to_counter(self._store, _READERS, increment, self._name(_READERS))

    def _write(self, key: str, record: object) -> None:
        with self.health.waiting():
            self._store.set(key, encode(record).decode())

    def _read(self, kind: object, key: str) -> Any:
        data = self.health.read(self._store, key)
        return None if data is None else self._parse(kind, key, data)

    def _parse(self, kind: object, key: str, data: bytes) -> Any:
        """Return a record, or ``None`` after a warning if it is malformed.

        These records only explain stalls, so a bad one is no reason to fail a job that may be well.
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
        return f"the value of {key!r} in the store {at_rank(RankAndSize(self._rank, self._size))}"
