"""Finds out why a rank waits, and tells all ranks; no wait is without an end.

Each group has one thread. While an exchange waits for more than a second, it writes into the
rendezvous store what this rank has exchanged, and reads what the others wrote. Slow is never called
wrong: an error needs proof (see :func:`~collectives.engine.flight_recorder.judge`). The first rank
that has it writes the cause down, and every rank that waits reads it and breaks its own wait.

A store whose host is stopped blocks its clients for ever, so only this thread calls it directly.
Another thread, one for the process, hears signals: gloo's waits do not let Python run its handlers.
"""

from __future__ import annotations

import atexit
import logging
import os
import re
import signal
import socket
import sys
import threading
import time
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

import torch

from .. import errors
from ..errors import CollectivesError, PeerLost
from ..transport import RESERVED_TAG, Message
from ..transport.process_group import abort_all_groups, failure_kind
from ..utils.settings import interrupting_signals, stall_seconds
from ..utils.timeouts import CallTimeoutError, call_with_timeout
from .flight_recorder import Cause, FlightRecord, count_in_words, dump, in_words, judge

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch.distributed import Store  # type: ignore[attr-defined]  # not listed

    from ..transport import Transport
    from .flight_recorder import Entry, FlightRecorder

_log = logging.getLogger("collectives")
T = TypeVar("T")

# Seconds.
_POLL_INTERVAL = 0.25  # between two looks at what this rank does
_PUBLISH_INTERVAL = 5.0  # between two notes of where a rank is that does not wait
_LOG_AFTER = (10.0, 60.0)  # seconds of waiting after which a line is logged
_STORE_TIMEOUT = 0.5  # seconds; the store answers in a millisecond or not at all
_CAUSE_TIMEOUT = 0.3  # seconds for another rank to say why it closed its connections
_SIGNAL_GRACE = 0.4  # seconds that an exchange may go on after a signal
_HANDLER_TIME = 3.0  # seconds that a signal handler may then take
_LINGER = 1.5  # seconds the store's host stays, so that all ranks learn the cause


class Watchdog:
    """Looks after the exchanges of one group on this rank.

    Signals are heard from the beginning, the rest begins with :meth:`watch`.

    Args:
        transport: The transport of the group.
        recorder: What this rank exchanges.
    """

    def __init__(self, transport: Transport, recorder: FlightRecorder) -> None:
        self.rank, self.size = transport.rank, transport.size
        self.here = f"(rank {self.rank} of {self.size})"
        self._transport, self._recorder = transport, recorder
        self._store: Store | None = None
        self._run = ""
        self._frozen = False  # the store has not answered in time
        self._cause: Cause | None = None
        self._left = ""  # why this rank exchanges no more
        self._closed: tuple[int, ...] = ()  # numbers of its Exchanges
        # What the others were told last: what it waits for, how much it has exchanged, and when.
        self._published: tuple[Entry | None, int, float] = (None, 0, 0.0)
        self._told = 0  # lines logged about the present wait
        self._stopped = threading.Event()
        self._thread = threading.Thread(
            target=self._watch, name="collectives-watchdog", daemon=True
        )
        _watchdogs.add(self)
        _signals.listen()

    def watch(self, store: Store, run: str) -> None:
        """Begin, when all ranks have met.

        Args:
            store: A part of the rendezvous store that only the ranks of this group use.
            run: A name for it.
        """
        self._store, self._run = store, run
        self._thread.start()

    # ---- called by the thread that exchanges -----------------------------------------------------

    def explain(self, entry: Entry, error: BaseException, timeout: float) -> BaseException:
        """Return what to raise for an error in an exchange, and tell the other ranks.

        The group cannot be used after it: a failed wait closes connections for good.
        """
        if not isinstance(error, Exception):  # Ctrl-C and its like stay what they are
            self._report("PeerLost", f"rank {self.rank} was interrupted: {type(error).__name__}")
            self._transport.abort()
            return error
        if isinstance(error, CollectivesError):
            self._report(type(error).__name__, str(error))
            said, here = str(error), self.here
            error_class = type(error)
        else:
            waited = time.monotonic() - (entry.waited or entry.begun)
            after = f"after {waited:.2f} s of {timeout:g} s"
            cause = self._learn_cause(_CAUSE_TIMEOUT) or self._find_here(entry, error, timeout)
            by = f" [reported by rank {cause.rank}]" if cause.rank != self.rank else ""
            said, here = f"{entry} failed {after} {self.here}: {cause.text}{by}", ""
            error_class = getattr(errors, cause.kind, errors.ExchangeError)
        record = dump(self.record(failure=said.splitlines()[0]))
        self._transport.abort()  # so that the neighbors need not wait for their own deadlines
        said = said if here in said else f"{said} {here}"
        return error_class(f"{said}\n{record}" if record else said)

    def known_cause(self) -> str:
        """Return why the group has failed, if a rank has said so."""
        cause = self._learn_cause(_CAUSE_TIMEOUT)
        return "" if cause is None else f"{cause.text} [reported by rank {cause.rank}]"

    def check(self) -> None:
        """Raise if another rank has said why the group fails, or a signal came."""
        if self._cause is not None:
            raise PeerLost(f"{self._cause.text} {self.here}")

    def leave(self, reason: str, *, failed: bool) -> None:
        """Tell the others that this rank exchanges no more, and why: "raised ValueError: ...".

        Args:
            reason: Why this rank leaves. The first reason of any rank is the one that counts.
            failed: Whether all ranks are to fail at once; otherwise only who waits for this one.
        """
        self._left = self._left or f"{reason}, after {self._count()}"
        if failed:
            self._report("PeerLost", f"rank {self.rank} {reason}")
            self._transport.abort()
        self._ask(self._publish, None)

    def close(self, owner: int) -> None:
        """Tell the others that one Exchange of this rank is closed; others may go on."""
        self._closed += (owner,)
        self._ask(self._publish, None)

    def record(self, **said: object) -> FlightRecord:
        """Return what this rank has exchanged, as others see it."""
        said = {"left": self._left, "closed": self._closed, **said}
        return self._recorder.take(self.rank, self.size, self._run, **said)

    def _find_here(self, entry: Entry, error: Exception, timeout: float) -> Cause:
        """Return the cause as far as this rank can see, and tell the others."""
        kind, peers = failure_kind(error), list(entry.peers)
        if kind == "timeout":
            where = self._ask(lambda: self._whereabouts(entry), "it has not said where it is")
            text = f"rank {self.rank} got no answer from {in_words(peers, 'or')} in {timeout:g} s"
            return self._report("ExchangeTimeout", f"{text}; {where}.\n{_remedy(entry)}")
        if kind == "lost":
            named = re.search(r"\(rank (\d+)", str(error))  # by connections within a host
            lost = [int(named[1])] if named else self._lost(peers)
            left = self._ask(lambda: self._farewell(lost), "")
            text = f"the connection of rank {self.rank} to {in_words(lost, 'or')} was closed:"
            text += " its process ended or gave up, and its own output says why"
            return self._report("PeerLost", left or text)
        return self._report("ExchangeError", str(error).splitlines()[0])

    def _lost(self, peers: list[int]) -> list[int]:
        return [peer for peer in peers if connection_lost(self._transport, peer)] or peers

    def _ask(self, call: Callable[[], T], otherwise: T) -> T:
        """Return what a call gives that asks the store; something else if that is silent."""
        if self._store is None or self._frozen:
            return otherwise
        try:
            return call_with_timeout(call, _STORE_TIMEOUT)
        except CallTimeoutError:
            self._frozen = True
        except Exception:  # noqa: BLE001 - without the store, what is known here must do
            pass
        return otherwise

    def _report(self, kind: str, text: str) -> Cause:
        """Tell all ranks why the group fails; return what they were told first."""
        cause = Cause(kind, self.rank, text)
        if self._cause is None:
            self._cause = self._ask(lambda: self._write_cause(cause), cause)
        return self._cause

    def _learn_cause(self, seconds: float) -> Cause | None:
        """Return why the group has failed, waiting for another rank to say so."""

        def wait() -> Cause | None:
            end = time.monotonic() + seconds
            while (cause := self._read_cause()) is None and time.monotonic() < end:
                time.sleep(0.01)
            return cause

        if self._cause is None:
            self._cause = self._ask(wait, None)
        return self._cause

    # ---- called by the thread of this group ------------------------------------------------------

    def _watch(self) -> None:
        pause = _POLL_INTERVAL
        while not self._stopped.wait(pause):
            if not self._transport.alive():
                self._left = f"destroyed its process group after {self._count()}"
                self._say_goodbye(None)
                break
            with suppress(RuntimeError, ValueError):  # the store has ended: deadlines must do
                self._look()
            shortest, longest = min(_POLL_INTERVAL, stall_seconds() / 2), 2.0
            pause = max(shortest, min(longest, self._recorder.waited / 8))
        _watchdogs.discard(self)

    def _look(self) -> None:
        entry, waited = self._recorder.waiting, self._recorder.waited
        stuck = entry if waited > stall_seconds() else None
        count, now = self._recorder.count, time.monotonic()
        before, counted, then = self._published
        if stuck is not before or (count > counted and now - then > _PUBLISH_INTERVAL):
            self._published = stuck, count, now
            self._publish()
        if stuck is None or self._cause is not None:
            self._told = 0
            return
        cause = self._read_cause() or self._find_proof(stuck)
        if cause is not None and self._recorder.waiting is stuck:
            self._cause = cause
            self._transport.abort()
        elif self._told < len(_LOG_AFTER) and waited > _LOG_AFTER[self._told]:
            self._told += 1
            where, advice = self._whereabouts(stuck), _remedy(stuck)
            _log.warning("%s has waited %.0f s: %s. %s", stuck, waited, where, advice)

    def _find_proof(self, stuck: Entry) -> Cause | None:
        mine = self.record()
        for peer in stuck.peers:
            theirs = self._read(peer)
            cause = judge(mine, theirs) if theirs is not None else None
            if cause is not None:
                return self._write_cause(cause)
        return None

    def _whereabouts(self, entry: Entry) -> str:
        """Say where the ranks are that keep others, and so this rank, waiting."""
        seen, queue, found = {self.rank}, list(entry.peers), list[str]()
        while queue and len(seen) < 32:
            rank = queue.pop(0)
            if rank in seen:
                continue
            seen.add(rank)
            record = self._read(rank)
            if record is not None and record.waiting is not None and not record.left:
                queue += record.waiting.peers
            else:
                found.append(_where(rank, record, entry))
        return "; ".join(found[:4]) or "the ranks wait for each other"

    # ---- notes in the store ----------------------------------------------------------------------

    def _publish(self) -> None:
        self._notes.set(f"at/{self.rank}", self.record().to_json())

    def _read(self, rank: int) -> FlightRecord | None:
        key = f"at/{rank}"
        return FlightRecord.from_json(self._notes.get(key)) if self._notes.check([key]) else None

    def _write_cause(self, cause: Cause) -> Cause:
        """Write it unless another rank was first; return the first one."""
        said = self._notes.compare_set("cause", "", "\0".join(map(str, cause)))
        self._notes.add("aware", 1)
        return _cause_from(said)

    def _read_cause(self) -> Cause | None:
        if not self._notes.check(["cause"]):
            return None
        self._notes.add("aware", 1)
        return _cause_from(self._notes.get("cause"))

    def _farewell(self, peers: list[int]) -> str:
        """Return why one of these ranks exchanges no more, if it has said so."""
        records = [record for peer in peers if (record := self._read(peer)) is not None]
        return next((f"rank {record.rank} {record.left}" for record in records if record.left), "")

    @property
    def _notes(self) -> Store:
        assert self._store is not None
        return self._store

    # ---- the end, and signals --------------------------------------------------------------------

    def _say_goodbye(self, error: BaseException | None) -> None:
        """Tell the others that this rank exchanges no more."""
        if error is not None and self._cause is None:
            self._report("PeerLost", f"rank {self.rank} raised {describe(error)}")
        self._left = self._left or f"ended after {self._count()}"
        self._ask(self._publish, None)

    def end(self, error: BaseException | None) -> None:
        """Say good-bye at the end of the process, and end the thread; bounded.

        Args:
            error: The exception that ends the process.
        """
        self._say_goodbye(error)
        if self.rank == 0 and self._cause is not None:  # its process mostly holds the store
            end = time.monotonic() + _LINGER
            while self._ask(lambda: self._notes.add("aware", 0), self.size) < self.size:
                if time.monotonic() > end:
                    break
                time.sleep(0.02)
        self.stop()

    def stop(self) -> None:
        """End the thread; bounded, since it may wait for a frozen store."""
        _watchdogs.discard(self)
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join(1.0)

    def waits_in_main_thread(self) -> Entry | None:
        """Return the exchange that keeps Python from running signal handlers."""
        main = threading.main_thread().ident
        return self._recorder.waiting if self._recorder.thread == main else None

    def interrupt(self, name: str) -> None:
        """Break the wait of this rank because of a signal."""
        self._report("PeerLost", f"rank {self.rank} was interrupted by {name}")
        self._transport.abort()

    def _count(self) -> str:
        return count_in_words(list(self._recorder.entries))


def connection_lost(transport: Transport, peer: int) -> bool:
    """Return whether the connection to a rank is known to be closed.

    gloo tells nobody, but refuses the next receive. So one is posted, for a message that nobody
    sends: on a connection that lives it does no harm.
    """
    if not transport.tagged:
        return False
    nothing = torch.empty(1, dtype=torch.uint8, device="cpu")
    try:
        transport.post([Message(nothing, peer, RESERVED_TAG, receive=True)], "")
    except (RuntimeError, OSError):
        return True
    return False


def describe(error: BaseException) -> str:
    """Return class and first line of an error, for other ranks."""
    return f"{type(error).__name__}: {str(error)[:300]}".splitlines()[0].removesuffix(": ")


def _cause_from(said: bytes) -> Cause:
    kind, rank, text = said.decode().split("\0", 2)
    return Cause(kind, int(rank), text)


def _where(rank: int, record: FlightRecord | None, entry: Entry) -> str:
    if record is None:
        return f"rank {rank} has not said where it is"
    if record.left:
        return f"rank {rank} {record.left}"
    last = f", after {record.entries[-1]}" if record.entries else ""
    begun = any(theirs.key == entry.key for theirs in record.entries)
    state = "begun it and does not wait for it" if begun else "not come"
    return f"rank {rank} has {state}; it was last seen at {record.place}{last}"


def _remedy(entry: Entry) -> str:
    if entry.is_backward:
        return (
            "If the loss of that rank does not depend on all of its exchanges, tie it to them:"
            " loss = exchange.join(loss)"
        )
    return (
        "If only some ranks make this call, make it on all; if some have fewer batches, loop over"
        " even_steps(batches, exchange); a rank that is only slow needs a longer timeout="
    )


# ---- of the process ------------------------------------------------------------------------------


class _Signals:
    """Hears signals while the main thread waits in C++, where Python cannot run their handlers.

    ``signal.set_wakeup_fd`` makes Python write a byte to a socket for each signal.
    """

    def __init__(self) -> None:
        self._ends: tuple[socket.socket, socket.socket] | None = None
        self._next = -1  # who had the descriptor before (asyncio, and Jupyter with it)

    def listen(self) -> None:
        """Hear signals from now on; also after somebody else has taken our place."""
        if threading.current_thread() is not threading.main_thread():
            return  # no other may set the descriptor
        if self._ends is None:
            self._ends = socket.socketpair()
            self._ends[1].setblocking(False)  # noqa: FBT003 - its signature
            self._thread = threading.Thread(
                target=self._run, name="collectives-signals", daemon=True
            )
            self._thread.start()
            atexit.register(_at_exit)
        ours = self._ends[1].fileno()
        before = signal.set_wakeup_fd(ours, warn_on_full_buffer=False)
        if before != ours:
            self._next = before

    def forget(self) -> None:
        """Hear nothing any more: at the end, and in a forked child."""
        ends, self._ends = self._ends, None
        if ends is not None:
            with suppress(ValueError):  # not the main thread
                now = signal.set_wakeup_fd(-1)
                signal.set_wakeup_fd(self._next if now == ends[1].fileno() else now)
            with suppress(OSError):
                ends[1].close()  # ends the thread
            self._thread.join(0.2)

    def _run(self) -> None:
        assert self._ends is not None
        ours = self._ends[0]
        while True:
            numbers = ours.recv(4096)
            if not numbers:
                return
            if self._next >= 0:
                with suppress(OSError):
                    os.write(self._next, numbers)
            for number in set(numbers) & interrupting_signals():
                if callable(signal.getsignal(number)):
                    self._interrupt(signal.Signals(number).name)

    def _interrupt(self, name: str) -> None:
        """Break waits of the main thread that go on for too long after a signal.

        Not at once: a handler that merely takes a note must not cost an exchange that is about to
        succeed.
        """
        waiting = [(dog, entry) for dog in _all() if (entry := dog.waits_in_main_thread())]
        time.sleep(_SIGNAL_GRACE)
        for dog, entry in waiting:
            if dog.waits_in_main_thread() is entry:
                dog.interrupt(name)
        end = time.monotonic() + _HANDLER_TIME
        while any(dog.waits_in_main_thread() is entry for dog, entry in waiting):
            if time.monotonic() > end:
                # A handler that runs inside of the wait is itself stuck, in another group:
                # Lightning's broadcasts, and a rank that is elsewhere does not answer.
                abort_all_groups()
                return
            time.sleep(0.05)


_signals = _Signals()
_watchdogs: weakref.WeakSet[Watchdog] = weakref.WeakSet()


def _all() -> list[Watchdog]:
    with suppress(RuntimeError):  # one was added meanwhile
        return list(_watchdogs)
    return []


def _at_exit() -> None:
    # Set by Python when it prints an uncaught exception; the first came with Python 3.12.
    error = getattr(sys, "last_exc", None) or getattr(sys, "last_value", None)
    for dog in _all():
        dog.end(error)
    _signals.forget()


def _forget_parent() -> None:
    atexit.unregister(_at_exit)
    _watchdogs.clear()
    _signals.forget()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_parent)
