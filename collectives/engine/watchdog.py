"""Diagnoses stalled exchanges and propagates failures to all ranks.

Each communicator has one watchdog thread. When an exchange stalls, the thread publishes this rank's
flight record in the store and compares it with those of its peers. The first rank to find a cause
publishes it, and every stalled rank then aborts its own wait and reports that cause.

A store whose host is suspended blocks its clients indefinitely, so other threads access it only
through ``_try_store``.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from .. import errors
from ..errors import CollectivesError
from ..transport import ConnectionLostError, TransportTimeoutError
from ..utils.settings import stall_seconds
from ..utils.timeouts import CallTimeoutError, call_with_timeout
from .flight_recorder import Cause, FlightRecord, diagnose, dump, format_count, format_ranks

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

    from ..transport import Transport
    from .flight_recorder import Entry, FlightRecorder

_log = logging.getLogger("collectives")
T = TypeVar("T")

WATCHDOG_THREAD = "collectives-watchdog"
_READERS = "cause/readers"  # The rendezvous counts its own "readers" under the same prefix.

# All durations are in seconds.
_POLL_INTERVAL = 0.25
_MAX_POLL_INTERVAL = 2.0
_PUBLISH_INTERVAL = 5.0  # The interval between flight records of a rank that is making progress.
_WARN_AFTER = (10.0, 60.0)
_STORE_TIMEOUT = 1.5
# How long rank 0 keeps the store alive so that all ranks can read the cause. The first delays an
# exception. The second delays only the exit, so it can cover a peer's stall and polling intervals.
_LINGER = 1.5
_LINGER_AT_EXIT = 5.0


class Watchdog:
    """Monitors the exchanges of one communicator.

    Args:
        transport: The transport to abort on failure.
        recorder: The flight recorder of the communicator.
        store: A store reserved for this communicator.
        run: The ID from the rendezvous.
        on_destroyed: Called on the watchdog thread once the process group has been destroyed.
    """

    def __init__(
        self,
        transport: Transport,
        recorder: FlightRecorder,
        store: Store,
        run: str,
        on_destroyed: Callable[[], None],
    ) -> None:
        self._rank, self._size = transport.rank, transport.size
        self._transport, self._recorder, self._store, self._run = transport, recorder, store, run
        self._store_unresponsive = False
        self._exit_reason = ""
        self._closed: tuple[int, ...] = ()
        # The stalled entry, entry count and time of the last published record.
        self._published: tuple[Entry | None, int, float] = (None, 0, 0.0)
        self._warnings = 0  # The number of warnings logged for the current stall.
        self.cause: Cause | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(
            target=self._watch, args=(on_destroyed,), name=WATCHDOG_THREAD, daemon=True
        )
        self._thread.start()

    # ---- called by other threads -----------------------------------------------------------------

    def explain(self, entry: Entry, error: BaseException, timeout: float) -> BaseException:
        """Publish a failed exchange, abort the transport, and return the exception to raise."""
        # KeyboardInterrupt and SystemExit propagate unchanged.
        if not isinstance(error, Exception):
            self.abort(f"was interrupted: {type(error).__name__}")
            return error
        cause = self.read_cause() or self._report(self._classify(entry, error, timeout))
        self._transport.abort()  # This keeps peers from waiting for their own timeouts.
        elapsed = time.monotonic() - (entry.waited or entry.started)
        reporter = f" [reported by rank {cause.rank}]" if cause.rank != self._rank else ""
        text = (
            f"{entry} failed after {elapsed:.2f} s of {timeout:g} s (rank {self._rank} of"
            f" {self._size}): {cause.text}{reporter}"
        )
        saved = dump(self.record(failure=text.splitlines()[0]))
        error_type: type[Exception] = getattr(errors, cause.error_type)
        return error_type(f"{text}\n{saved}".rstrip())

    def read_cause(self) -> Cause | None:
        """Return the cause of the group's failure, if any rank has published one."""
        self.cause = self.cause or self._try_store(self._get_cause, None)
        return self.cause

    def has_announced_exit(self, rank: int) -> bool:
        """Return whether a rank has left in an orderly way, after posting all of its exchanges."""
        record = self._try_store(lambda: self._get_record(rank), None)
        return record is not None and bool(record.exit_reason)

    def abort(self, reason: str) -> None:
        """Fail the exchanges of all ranks with ``PeerLost("rank <r> <reason>")``."""
        self._report(Cause("PeerLost", self._rank, f"rank {self._rank} {reason}"))
        self._transport.abort()

    def announce_exit(self, reason: str) -> None:
        """Publish that this rank will post no more exchanges. Only ranks that wait for it fail."""
        if not self._exit_reason:
            self._exit_reason = f"{reason} after {format_count(list(self._recorder.entries))}"
            self._try_store(self._publish, None)

    def announce_close(self, exchange_id: int) -> None:
        """Publish that this rank has closed one of its Exchange objects."""
        self._closed += (exchange_id,)
        self._try_store(self._publish, None)

    def record(self, failure: str = "") -> FlightRecord:
        """Return this rank's current flight record."""
        fields = {"exit_reason": self._exit_reason, "closed": self._closed, "failure": failure}
        return self._recorder.snapshot(self._rank, self._size, self._run, **fields)

    def stop(self, *, at_exit: bool = False) -> None:
        """Stop the thread. After a failure, rank 0 first lets the others read the cause."""
        deadline = time.monotonic() + (_LINGER_AT_EXIT if at_exit else _LINGER)
        while self._rank == 0 and self.cause is not None and time.monotonic() < deadline:
            if self._try_store(lambda: self._store.add(_READERS, 0), self._size) >= self._size:
                break
            time.sleep(0.02)
        self._stopped.set()
        if self._thread is not threading.current_thread():
            self._thread.join(1.0)

    def _classify(self, entry: Entry, error: Exception, timeout: float) -> Cause:
        """Derive a cause from a local error, when no rank has published one."""
        if isinstance(error, TransportTimeoutError):
            status = self._try_store(lambda: self._find_stragglers(entry), "the store is down")
            peers = format_ranks(list(entry.peers), "or")
            text = f"rank {self._rank} got no response from {peers} within {timeout:g} s; {status}."
            if isinstance(error.__cause__, CollectivesError):
                text += f" It also {error.__cause__}."
            return Cause("ExchangeTimeout", self._rank, f"{text}\n{_remedy(entry)}")
        if isinstance(error, ConnectionLostError):
            # A gloo timeout closes the connection before the peer can publish the cause.
            time.sleep(0.3)
            record = self._try_store(lambda: self._get_record(error.peer), None)
            reason = record.exit_reason if record else ""
            reason = reason or "exited or closed its connection; check its logs"
            return Cause("PeerLost", self._rank, f"rank {error.peer} {reason}")
        if isinstance(error, CollectivesError):
            return Cause(type(error).__name__, self._rank, str(error))
        return Cause("ExchangeError", self._rank, describe(error))

    def _report(self, cause: Cause) -> Cause:
        self.cause = self.cause or self._try_store(lambda: self._set_cause(cause), cause)
        return self.cause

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

    def _watch(self, on_destroyed: Callable[[], None]) -> None:
        interval = min_interval = min(_POLL_INTERVAL, stall_seconds() / 2)
        while not self._stopped.wait(interval):
            if not self._transport.alive():
                on_destroyed()
                return
            with suppress(RuntimeError, ValueError):  # Without the store, timeouts still apply.
                self._poll()
            interval = max(min_interval, min(_MAX_POLL_INTERVAL, self._recorder.wait_seconds / 8))

    def _poll(self) -> None:
        entry, waited = self._recorder.waiting, self._recorder.wait_seconds
        stalled = entry if waited > stall_seconds() else None
        count, now = self._recorder.count, time.monotonic()
        last_stalled, last_count, last_time = self._published
        outdated = count > last_count and now - last_time > _PUBLISH_INTERVAL
        if stalled is not last_stalled or outdated:
            self._published = stalled, count, now
            self._publish()
        if stalled is None or self.cause is not None:
            self._warnings = 0
            return
        cause = self._get_cause() or self._diagnose(stalled)
        if cause is not None and self._recorder.waiting is stalled:
            self.cause = cause
            self._transport.abort()
        elif self._warnings < len(_WARN_AFTER) and waited > _WARN_AFTER[self._warnings]:
            self._warnings += 1
            status = self._find_stragglers(stalled)
            _log.warning("%s has waited %.0f s: %s. %s", stalled, waited, status, _remedy(stalled))

    def _diagnose(self, stalled: Entry) -> Cause | None:
        local = self.record()
        for peer in stalled.peers:
            remote = self._get_record(peer)
            cause = diagnose(local, remote) if remote is not None else None
            if cause is not None:
                return self._set_cause(cause)
        return None

    def _find_stragglers(self, entry: Entry) -> str:
        """Follow the wait-for graph from ``entry``, and describe the ranks that are not blocked."""
        visited, queue, stragglers = {self._rank}, list(entry.peers), list[str]()
        while queue and len(visited) < 32:
            rank = queue.pop(0)
            if rank in visited:
                continue
            visited.add(rank)
            record = self._get_record(rank)
            if record is not None and record.waiting is not None and not record.exit_reason:
                queue += record.waiting.peers
            else:
                stragglers.append(f"rank {rank} {_status(record, entry)}")
        return "; ".join(stragglers[:4]) or "the ranks are waiting for each other"

    # ---- store access ----------------------------------------------------------------------------

    def _publish(self) -> None:
        self._store.set(f"record/{self._rank}", self.record().to_json())

    def _get_record(self, rank: int) -> FlightRecord | None:
        key = f"record/{rank}"
        return FlightRecord.from_json(self._store.get(key)) if self._store.check([key]) else None

    def _set_cause(self, cause: Cause) -> Cause:
        """Publish a cause unless another rank already has, and return the published one."""
        return self._acknowledge(self._store.compare_set("cause", "", json.dumps(cause)))

    def _get_cause(self) -> Cause | None:
        return self._acknowledge(self._store.get("cause")) if self._store.check(["cause"]) else None

    def _acknowledge(self, published: bytes) -> Cause:
        if self._store.add(f"reader/{self._rank}", 1) == 1:
            self._store.add(_READERS, 1)
        return Cause(*json.loads(published))


def describe(error: BaseException) -> str:
    """Return the type and the first line of an exception."""
    return f"{type(error).__name__}: {str(error)[:300]}".splitlines()[0].removesuffix(": ")


def _status(record: FlightRecord | None, entry: Entry) -> str:
    if record is None:
        return "has not published its status"
    if record.exit_reason:
        return record.exit_reason
    last = f", after {record.entries[-1]}" if record.entries else ""
    started = record.find(entry.key)
    state = "started the exchange but not called wait()" if started else "not reached the exchange"
    return f"has {state}; it was last seen at {record.call_site}{last}"


def _remedy(entry: Entry) -> str:
    if entry.is_backward:
        return (
            "If that rank's loss does not depend on all of its exchanges, use"
            " loss = exchange.join(loss)"
        )
    return (
        "Make this call on all ranks. If some ranks have fewer batches, iterate over"
        " even_steps(batches, exchange). If a rank is only slow, increase timeout="
    )
