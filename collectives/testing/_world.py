"""Runs many ranks in a single process, as threads that take turns.

Each rank runs until it blocks on a message, and then the next rank runs. This lets us detect
deadlocks reliably, without a timeout. Envelopes are buffered. Other sends behave as they do on gloo
and NCCL: they only read their tensor and complete once the matching receive is posted.

Only one thread runs at a time, so nothing here needs a lock.
"""

from __future__ import annotations

import ctypes
import random
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from queue import Empty, SimpleQueue
from typing import NamedTuple

import torch
from torch import Tensor

from .._protocol.description import Label
from .._protocol.diagnosis import Diagnosis, RankCall, diagnose, hint_for_missing_rank
from .._protocol.plan import spec_of
from .._protocol.tensor_bytes import memory_of
from .._protocol.transport import Message
from .._utils.reporting import RankAndSize, rank_error
from .._utils.torch_internals import dispatch_mode_flags, set_dispatch_mode_flags
from ..errors import ExchangeClosed, ExchangeMismatch

# Python's recursion limits assume a stack as large as the main thread's on Linux. With a smaller
# stack, deep recursion segfaults instead of raising an error. The stack only uses memory for the
# pages that a rank actually touches.
_STACK_BYTES = 8 * 1024 * 1024
_LINES_SHOWN = 8
_HINT = "Make the same calls in the same order on all ranks."


class Traffic(NamedTuple):
    """The payload traffic from one rank to another.

    Args:
        messages: The number of messages delivered. Envelopes only count if they contain a payload.
        bytes: The total size of the payloads.
    """

    messages: int
    bytes: int


class RankExit(SystemExit):
    """Terminates a rank. It derives from SystemExit so that the thread exits silently."""


@dataclass(slots=True, eq=False)
class _PostedMessage:
    """A send or receive posted by ``rank``. If ``tensor`` is ``None``, it's an envelope."""

    rank: int
    peer: int
    receive: bool
    tensor: Tensor | None
    exchange: object
    done: bool = False
    data: bytes = b""  # The contents of an envelope or of a buffered send.

    def __str__(self) -> str:
        return f"rank {self.rank} {self._action()} rank {self.peer} in {self.exchange}"

    def _action(self) -> str:
        if self.tensor is None:
            return "is waiting for" if self.receive else "is sending to"
        what = spec_of(self.tensor)
        if self.receive:
            return f"receives {what} from"
        return f"sends {what} to"


@dataclass(slots=True)
class _RankProgress:
    """The number of exchanges that a rank has posted, and the label of the latest one."""

    count: int = 0
    latest: object = "none"


class World:
    """The ranks of one simulation and the messages between them.

    Args:
        size: The number of ranks.
        seed: The seed for a random schedule. By default, ranks run in round-robin order.
        buffered: Whether all sends are copied and complete immediately.
    """

    def __init__(self, size: int, *, seed: int | None = None, buffered: bool = False) -> None:
        self.size = size
        self.stopping: bool = False
        self.finished: bool = False  # All threads have exited.
        self.traffic: dict[tuple[int, int], Traffic] = {}
        self._random = None if seed is None else random.Random(seed)
        self._buffered = buffered
        # Unmatched messages, keyed by (source, destination, is_envelope). A queue contains either
        # only sends or only receives, since a send and a receive would have been matched.
        self._posted: dict[tuple[int, int, bool], deque[_PostedMessage]] = {}
        self._progress = [_RankProgress() for _ in range(size)]

        # A rank blocks on its queue in `_turns`, and the scheduler blocks on `_paused`.
        self._turns: list[SimpleQueue[None]] = [SimpleQueue() for _ in range(size)]
        self._paused: SimpleQueue[None] = SimpleQueue()
        self._ready = deque(range(size))  # The ranks that can run.
        self._waiting: dict[int, Sequence[_PostedMessage]] = {}  # Blocked rank -> awaited messages.
        self._running = 0  # The rank whose turn it is.
        self._initial_mode_flags = dispatch_mode_flags()

        self._error: Callable[[], Exception] | None = None  # Creates the error every rank raises.
        self._failure: BaseException | None = None  # The first uncaught exception on any rank.

    def run[T](self, program: Callable[[SimulatedTransport], T]) -> list[T]:
        """Run ``program`` on every rank and return the results in rank order.

        Raises:
            ExchangeMismatch: The ranks deadlocked, or a message was never matched.
            BaseException: The first exception that ``program`` raised on any rank.
        """
        results: dict[int, T] = {}
        # These modes are thread-local, so the ranks would not inherit them.
        grad_enabled = torch.is_grad_enabled()
        inference_enabled = torch.is_inference_mode_enabled()

        def main(rank: int) -> None:
            try:
                self._await_turn(rank)
                with torch.inference_mode(inference_enabled), torch.set_grad_enabled(grad_enabled):
                    transport = SimulatedTransport(self, rank)
                    results[rank] = program(transport)
            except RankExit:
                pass
            except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
                self._fail(rank, error)
            finally:
                self._paused.put(None)

        self._run_threads(main)
        if self._failure is not None:
            raise self._failure
        unmatched = list(chain.from_iterable(self._posted.values()))
        if unmatched and self._error is None:
            raise ExchangeMismatch(_report("unmatched messages", unmatched, _HINT))
        return [results[rank] for rank in range(self.size)]

    def post(self, rank: int, messages: Sequence[_PostedMessage], exchange: object) -> None:
        """Post one exchange's sends and receives on ``rank``.

        Raises:
            ExchangeError: A send and its receive are incompatible, or the simulation has failed.
        """
        self._check(rank)
        if self._random is not None:  # A random schedule may let other ranks run first.
            self._ready.append(rank)
            self._pause(rank)
        progress = self._progress[rank]
        if exchange is not progress.latest:
            progress.count += 1
            progress.latest = exchange
        for message in messages:
            self._match(message)

    def count(self, source: int, destination: int, nbytes: int) -> None:
        """Record a message in the traffic statistics."""
        edge = (source, destination)
        messages, total_bytes = self.traffic.get(edge, (0, 0))
        self.traffic[edge] = Traffic(messages=messages + 1, bytes=total_bytes + nbytes)

    def wait(self, rank: int, messages: Sequence[_PostedMessage]) -> None:
        """Yield to other ranks until the messages have been delivered.

        Raises:
            ExchangeError: The simulation deadlocked or failed.
        """
        if not _all_done(messages):
            self._check(rank)
            self._waiting[rank] = messages
            self._pause(rank)
        if not _all_done(messages):  # If we woke up before delivery, there must have been an error.
            self._check(rank)

    def fail_everywhere(self, kind: type[Exception], text: str) -> None:
        """Raise an error on every rank, in its current wait or at its next exchange."""
        if self._error is None:
            self._error = partial(kind, text)
        self._ready.extend(sorted(self._waiting))
        self._waiting.clear()

    # ---- messages --------------------------------------------------------------------------------

    def _match(self, message: _PostedMessage) -> None:
        """Deliver the message if the matching send or receive is posted. Otherwise, queue it."""
        is_envelope = message.tensor is None
        if message.receive:
            route = (message.peer, message.rank, is_envelope)
        else:
            route = (message.rank, message.peer, is_envelope)
            if self._buffered and message.tensor is not None:
                message.data = bytes(memory_of(message.tensor))
                message.done = True

        queue = self._posted.setdefault(route, deque())
        if not queue or queue[0].receive == message.receive:
            queue.append(message)
            return
        counterpart = queue.popleft()
        if not queue:
            del self._posted[route]

        if message.receive:
            self._deliver(send=counterpart, receive=message)
        else:
            self._deliver(send=message, receive=counterpart)
        self._wake_if_done(counterpart.rank)

    def _deliver(self, *, send: _PostedMessage, receive: _PostedMessage) -> None:
        source = send.tensor
        target = receive.tensor
        if source is None or target is None:  # This is an envelope.
            receive.data = send.data
        elif source.dtype == target.dtype and source.numel() == target.numel():
            # A raw copy bypasses autograd and dispatch modes, as a real transport does.
            data = send.data or memory_of(source)
            memory_of(target)[:] = data
            self.count(send.rank, receive.rank, source.nbytes)
        else:
            text = _report("a send does not match its receive", [send, receive], _HINT)
            self.fail_everywhere(ExchangeMismatch, text)
            raise ExchangeMismatch(text)
        send.done = True
        receive.done = True

    def _wake_if_done(self, rank: int) -> None:
        awaited = self._waiting.get(rank)
        if awaited is not None and _all_done(awaited):
            del self._waiting[rank]
            self._ready.append(rank)

    def _explain_deadlock(self) -> str:
        # The ranks with the least progress are closest to the root cause, so they come first.
        ranks = sorted(self._waiting, key=lambda rank: (self._progress[rank].count, rank))
        awaited = [_first_pending(self._waiting[rank]) for rank in ranks]

        diagnoses = _diagnose_waits(awaited)
        lines: list[object] = [problem for problem, _ in diagnoses]
        peers = {message.peer for message in awaited}
        for peer in sorted(peers):
            if peer not in self._waiting:
                latest = self._progress[peer].latest
                lines.append(f"rank {peer} has finished; last exchange: {latest}")
        lines += awaited

        if diagnoses:
            _, hint = diagnoses[0]
        else:
            hint = _hint_for_missing_rank(awaited[0].exchange)
        what = f"deadlock: {len(awaited)} of {self.size} ranks are waiting for a message"
        return _report(what, lines, hint)

    # ---- scheduling ------------------------------------------------------------------------------

    def _run_threads(self, main: Callable[[int], None]) -> None:
        """Run ``main(rank)`` on one thread per rank, then join all the threads."""
        threads: list[threading.Thread] = []
        # Each thread gets its own intra-op pool, so divide the cores among the ranks.
        cores = torch.get_num_threads()
        cores_per_rank = max(1, cores // self.size)
        torch.set_num_threads(cores_per_rank)
        try:
            previous_stack_size = threading.stack_size(_STACK_BYTES)
            try:
                for rank in range(self.size):
                    name = f"simulated rank {rank}"
                    thread = threading.Thread(target=main, args=(rank,), name=name, daemon=True)
                    thread.start()
                    threads.append(thread)
            finally:
                threading.stack_size(previous_stack_size)
            self._schedule()
        except BaseException:  # Only this thread gets Ctrl-C, so forward it to the running rank.
            if self._running < len(threads):
                _stop_thread(threads[self._running])
            raise
        finally:
            self.stopping = True
            # Stop the running rank first, so that two ranks never run at the same time.
            ranks = sorted(range(len(threads)), key=lambda rank: rank != self._running)
            for rank in ranks:
                self._turns[rank].put(None)
                threads[rank].join()
            self.finished = True
            torch.set_num_threads(cores)

    def _schedule(self) -> None:
        """Run the ready ranks one at a time until they've all finished."""
        while (self._ready or self._waiting) and not self.stopping:
            if not self._ready:
                self.fail_everywhere(ExchangeMismatch, self._explain_deadlock())
            if self._random is not None:
                steps = self._random.randrange(len(self._ready))
                self._ready.rotate(steps)
            self._running = self._ready.popleft()
            self._turns[self._running].put(None)
            self._await_pause()

    def _await_pause(self) -> None:
        # Poll, because a signal delivered to another thread would not interrupt this wait.
        while True:
            with suppress(Empty):
                return self._paused.get(timeout=0.5)

    def _pause(self, rank: int) -> None:
        # The ranks can exit their dispatch modes in any order, so each needs its own copy of these
        # global flags. Otherwise, a flag could stay set after the simulation.
        own_flags = dispatch_mode_flags()
        set_dispatch_mode_flags(self._initial_mode_flags)
        try:
            self._paused.put(None)
            self._await_turn(rank)
        finally:
            set_dispatch_mode_flags(own_flags)

    def _await_turn(self, rank: int) -> None:
        self._turns[rank].get()
        if self.stopping:
            raise RankExit

    def _fail(self, rank: int, error: BaseException) -> None:
        if self._failure is None:
            self._failure = error
            error.add_note(f"Raised on simulated rank {rank} of {self.size}.")
        if self._error is None:  # Otherwise, let each rank handle the shared error.
            self.stopping = True

    def _check(self, rank: int) -> None:
        """Raise if the simulation has finished or failed."""
        if self.finished:
            raise rank_error(
                RankAndSize(rank=rank, size=self.size),
                "simulate",
                "cannot exchange after the end of the simulation",
                "Run all exchanges and call backward() inside the simulated function.",
                kind=ExchangeClosed,
            )
        if self.stopping:
            raise RankExit
        if self._error is not None:
            raise self._error()


class SimulatedTransport:
    """The :class:`~collectives._protocol.transport.Transport` of one simulated rank."""

    def __init__(self, world: World, rank: int) -> None:
        self._world = world
        self.rank = rank
        self.size: int = world.size

    def __deepcopy__(self, memo: dict[int, object]) -> SimulatedTransport:
        """Return ``self``, so that a copied module stays in the same simulation."""
        return self

    def connect(self, peer: int, deadline: float) -> None:
        """Do nothing, because simulated ranks are always connected."""

    def send_envelope(
        self,
        peer: int,
        header: bytes,
        payload: Sequence[Tensor],
        label: object,
        *,
        is_async: bool = False,
    ) -> None:
        """Send an envelope. Raises the same errors as :meth:`World.post`."""
        del is_async
        data = b"".join([header, *map(memory_of, payload)])
        envelope = _PostedMessage(
            self.rank, peer, receive=False, tensor=None, exchange=label, done=True, data=data
        )
        self._world.post(self.rank, [envelope], label)
        if payload:
            payload_bytes = len(data) - len(header)
            self._world.count(self.rank, peer, payload_bytes)

    def receive_envelope(self, peer: int, deadline: float, label: object) -> bytes:
        """Return the next envelope from ``peer``; see :meth:`World.wait` for the errors."""
        del deadline  # Deadlocks are detected immediately.
        envelope = _PostedMessage(self.rank, peer, receive=True, tensor=None, exchange=label)
        self._world.post(self.rank, [envelope], label)
        self._world.wait(self.rank, [envelope])
        return envelope.data

    def may_receive_early(self, peer: int) -> bool:
        """Allow posting a receive before the peer's envelope arrives, as we do over gloo."""
        del peer
        return True

    def may_verify_late(self) -> bool:
        """Return ``False``, so async exchanges wait for their peers' envelopes, as they do on GPUs.

        This lets a simulation catch programs that would hang on GPUs.
        """
        return False

    def waiting_order(self, peers: Sequence[int]) -> list[int]:
        """Return the peers unchanged, since it doesn't matter which one we wait for first."""
        return list(peers)

    def post(self, messages: Sequence[Message], label: object) -> list[SimulatedWork]:
        """Start all messages of one exchange; see :meth:`World.post` for the errors."""
        posted = [
            _PostedMessage(self.rank, peer, receive=receive, tensor=tensor, exchange=label)
            for tensor, peer, receive in messages
        ]
        self._world.post(self.rank, posted, label)
        return [SimulatedWork(self._world, self.rank, posted)]

    def alive(self) -> bool:
        """Return whether the simulation is still running."""
        return not self._world.stopping

    def abort(self, error: Exception) -> None:
        """Raise ``error`` on every rank, in its current wait or at its next exchange."""
        self._world.fail_everywhere(type(error), str(error))


class SimulatedWork:
    """A handle to one simulated exchange's messages."""

    peer = None  # Simulations have no deadlock detector that would need this.

    def __init__(self, world: World, rank: int, messages: Sequence[_PostedMessage]) -> None:
        self._world = world
        self._rank = rank
        self._messages = messages

    def wait(self, deadline: float) -> None:
        """Wait until the messages are delivered. Raises the same errors as :meth:`World.wait`."""
        del deadline  # Deadlocks are detected immediately.
        self._world.wait(self._rank, self._messages)


def _all_done(messages: Sequence[_PostedMessage]) -> bool:
    return all(message.done for message in messages)


def _first_pending(messages: Sequence[_PostedMessage]) -> _PostedMessage:
    return next(message for message in messages if not message.done)


def _stop_thread(thread: threading.Thread) -> None:
    """Raise :class:`RankExit` in another thread, at its next Python instruction."""
    thread_id = ctypes.c_ulong(thread.ident or 0)
    exception = ctypes.py_object(RankExit)
    ctypes.pythonapi.PyThreadState_SetAsyncExc(thread_id, exception)


# ---- reports -------------------------------------------------------------------------------------


def _diagnose_waits(awaited: Sequence[_PostedMessage]) -> list[Diagnosis]:
    """Compare each waiting rank's exchange with its peer's, and return any problems and hints."""
    awaited_by_rank = {message.rank: message for message in awaited}
    diagnoses = []
    for ours in awaited:
        theirs = awaited_by_rank.get(ours.peer)
        if theirs is None:
            continue
        # If two ranks are waiting for each other, only do the comparison for the lower rank.
        is_mutual = theirs.peer == ours.rank
        if is_mutual and ours.rank >= theirs.rank:
            continue
        if not isinstance(ours.exchange, Label) or not isinstance(theirs.exchange, Label):
            continue
        here = RankCall(ours.rank, ours.exchange.description, ours.exchange.position)
        there = RankCall(theirs.rank, theirs.exchange.description, theirs.exchange.position)
        diagnosis = diagnose(here, there)
        if diagnosis:
            diagnoses.append(diagnosis)
    return diagnoses


def _hint_for_missing_rank(label: object) -> str:
    if not isinstance(label, Label):
        return _HINT
    return hint_for_missing_rank(label.description, label.position)


def _report(what: str, items: Sequence[object], hint: str) -> str:
    """Format an error message with one line per item, showing only the first few."""
    lines = [f"simulate: {what}"]
    lines += map(str, items[:_LINES_SHOWN])
    omitted = len(items) - _LINES_SHOWN
    if omitted > 0:
        lines.append(f"... and {omitted} more")
    lines += hint.splitlines()
    return "\n  ".join(lines)
