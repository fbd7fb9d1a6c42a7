"""Runs many ranks in one process, as threads that take turns.

A rank runs until it blocks on a message, and then the next rank runs. A deadlock is therefore
detected exactly, without a timeout. An envelope is buffered. As on gloo and NCCL, any other send
reads its tensor and completes only when the matching receive has been posted.
"""

from __future__ import annotations

import ctypes
import random
import threading
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import torch

from ..errors import ExchangeClosed, ExchangeMismatch
from ..utils.reporting import RankAndSize, rank_error
from . import memory_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from torch import Tensor

    from . import Message

T = TypeVar("T")

# With a smaller stack, infinite recursion through torch segfaults instead of raising an error.
_STACK_BYTES = 1024 * 1024
_LINES_SHOWN = 8
_REMEDY = "Make the same calls in the same order on all ranks."


class Traffic(NamedTuple):
    """The payloads from one rank to another.

    Args:
        messages: The number of delivered messages. An envelope counts if it contains a payload.
        bytes: The total size of the payloads.
    """

    messages: int
    bytes: int


class RankEnded(SystemExit):
    """Terminates a rank. It derives from SystemExit so that the thread exits silently."""


@dataclass(slots=True, eq=False)
class _PostedMessage:
    """A send or receive posted by ``rank``. It is an envelope if it has no tensor."""

    rank: int
    peer: int
    receive: bool
    tensor: Tensor | None
    exchange: object
    done: bool = False
    data: bytes = b""  # the contents of an envelope or of a buffered send

    def __str__(self) -> str:
        if (tensor := self.tensor) is None:
            verb = "waits for" if self.receive else "addresses"
            return f"rank {self.rank} {verb} rank {self.peer} in {self.exchange}"
        what = f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}"
        direction = f"receives {what} from" if self.receive else f"sends {what} to"
        return f"rank {self.rank} {direction} rank {self.peer} in {self.exchange}"


class World:
    """The ranks of one simulation and the messages between them.

    Args:
        size: The number of ranks.
        seed: Seeds a random schedule. By default, ranks run in round-robin order.
        buffered: Whether all sends are copied and complete immediately.
    """

    def __init__(self, size: int, *, seed: int | None = None, buffered: bool = False) -> None:
        self.size = size
        self.stopping = False
        self.finished = False  # All threads have exited.
        self.traffic: dict[tuple[int, int], Traffic] = {}
        self._random = None if seed is None else random.Random(seed)
        self._buffered = buffered
        self._posted: dict[tuple[int, int, bool], deque[_PostedMessage]] = {}
        # The number of exchanges that each rank has posted, and the latest one.
        self._progress: list[tuple[int, object]] = [(0, "none")] * size
        # A rank blocks on its queue in `_turns`, and the scheduler blocks on `_paused`.
        self._turns: list[SimpleQueue[None]] = [SimpleQueue() for _ in range(size)]
        self._paused: SimpleQueue[None] = SimpleQueue()
        self._ready = deque(range(size))
        self._waiting: dict[int, Sequence[_PostedMessage]] = {}
        self._running = 0
        # The error to raise on all ranks, and the first exception that escaped a program.
        self._error: tuple[type[Exception], str] | None = None
        self._failure: BaseException | None = None

    def run(self, program: Callable[[SimulatedTransport], T]) -> list[T]:
        """Run ``program`` on every rank, and return the results in rank order.

        Raises:
            ExchangeMismatch: The ranks deadlocked, or a message was never matched.
            BaseException: The first exception that ``program`` raised on any rank.
        """
        results: dict[int, T] = {}
        grad, inference = torch.is_grad_enabled(), torch.is_inference_mode_enabled()

        def main(rank: int) -> None:
            try:
                self._await_turn(rank)
                with torch.inference_mode(inference), torch.set_grad_enabled(grad):
                    results[rank] = program(SimulatedTransport(self, rank))
            except RankEnded:
                pass
            except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
                self._fail(rank, error)
            finally:
                self._paused.put(None)

        self._run_threads(main)
        if self._failure is not None:
            raise self._failure
        unmatched = [end for ends in self._posted.values() for end in ends]
        if unmatched and self._error is None:
            raise ExchangeMismatch(_report("unmatched messages", unmatched, _REMEDY))
        return [results[rank] for rank in range(self.size)]

    def post(self, rank: int, ends: Sequence[_PostedMessage], exchange: object) -> None:
        """Post sends and receives of one exchange on ``rank``.

        Raises:
            ExchangeError: A send and its receive are incompatible, or the simulation has failed.
        """
        self._check(rank)
        if self._random is not None:  # lets other ranks run first
            self._ready.append(rank)
            self._pause(rank)
        count, latest = self._progress[rank]
        self._progress[rank] = count + (exchange is not latest), exchange
        for end in ends:
            self._match(end)

    def count(self, source: int, destination: int, nbytes: int) -> None:
        """Add a message to the traffic."""
        messages, size = self.traffic.get((source, destination), (0, 0))
        self.traffic[source, destination] = Traffic(messages + 1, size + nbytes)

    def wait(self, rank: int, ends: Sequence[_PostedMessage]) -> None:
        """Yield to other ranks until the messages have been delivered.

        Raises:
            ExchangeError: The simulation deadlocked or failed.
        """
        if not _done(ends):
            self._check(rank)
            self._waiting[rank] = ends
            self._pause(rank)
        if not _done(ends):
            self._check(rank)

    def fail_everywhere(self, kind: type[Exception], text: str) -> None:
        """Raise an error on every rank, in its current wait or at its next exchange."""
        if self._error is None:
            self._error = kind, text
        self._ready.extend(sorted(self._waiting))
        self._waiting.clear()

    # ---- messages ----

    def _match(self, end: _PostedMessage) -> None:
        """Deliver the message if its counterpart has been posted, and queue it otherwise."""
        if self._buffered and not end.receive and end.tensor is not None:
            end.data, end.done = bytes(memory_of(end.tensor)), True
        source, destination = (end.peer, end.rank) if end.receive else (end.rank, end.peer)
        key = source, destination, end.tensor is None
        ends = self._posted.setdefault(key, deque())
        if not ends or ends[0].receive == end.receive:
            ends.append(end)
            return
        other = ends.popleft()
        if not ends:
            del self._posted[key]
        self._move(*((other, end) if end.receive else (end, other)))
        if other.rank in self._waiting and _done(self._waiting[other.rank]):
            del self._waiting[other.rank]
            self._ready.append(other.rank)

    def _move(self, send: _PostedMessage, recv: _PostedMessage) -> None:
        source, target = send.tensor, recv.tensor
        if source is None or target is None:
            recv.data = send.data
        elif (source.dtype, source.numel()) == (target.dtype, target.numel()):
            # A raw copy bypasses autograd and dispatch modes, as a real transport does.
            memory_of(target)[:] = send.data or memory_of(source)
            self.count(send.rank, recv.rank, source.nbytes)
        else:
            text = _report("a send does not match its receive", [send, recv], _REMEDY)
            self.fail_everywhere(ExchangeMismatch, text)
            raise ExchangeMismatch(text)
        send.done = recv.done = True

    def _explain_deadlock(self) -> str:
        # The ranks with the least progress are closest to the root cause.
        ranks = sorted(self._waiting, key=lambda rank: (self._progress[rank][0], rank))
        waiting = [next(end for end in self._waiting[rank] if not end.done) for rank in ranks]
        ended = [
            f"rank {rank} has finished; last exchange: {self._progress[rank][1]}"
            for rank in sorted({end.peer for end in waiting} - self._waiting.keys())
        ]
        what = f"deadlock: {len(waiting)} of {self.size} ranks wait for a message"
        at = {end.rank: end.exchange for end in waiting}
        pairs = [(end.rank, end.peer) for end in waiting if end.peer in at]
        diagnoses = [
            diagnosis
            for a, b in pairs
            if a < b or (b, a) not in pairs
            if (diagnosis := _diagnose(a, at[a], b, at[b]))
        ]
        problems = [problem for problem, _ in diagnoses]
        remedy = diagnoses[0][1] if diagnoses else _remedy_for_absence(waiting[0].exchange)
        return _report(what, [*problems, *ended, *waiting], remedy)

    # ---- scheduling ----

    def _run_threads(self, main: Callable[[int], None]) -> None:
        """Run ``main(rank)`` on one thread per rank, and join all threads."""
        threads: list[threading.Thread] = []
        # Each thread gets its own intra-op pool, so divide the cores among the ranks.
        cores = torch.get_num_threads()
        torch.set_num_threads(max(1, cores // self.size))
        try:
            stack = threading.stack_size(_STACK_BYTES)
            try:
                for rank in range(self.size):
                    name = f"simulated rank {rank}"
                    thread = threading.Thread(target=main, args=(rank,), name=name, daemon=True)
                    thread.start()
                    threads.append(thread)
            finally:
                threading.stack_size(stack)
            self._schedule()
        except BaseException:  # on Ctrl-C, also interrupt the running rank
            if self._running < len(threads):
                ident = ctypes.c_ulong(threads[self._running].ident or 0)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, ctypes.py_object(RankEnded))
            raise
        finally:
            self.stopping = True
            for rank in sorted(range(len(threads)), key=lambda rank: rank != self._running):
                self._turns[rank].put(None)
                threads[rank].join()
            self.finished = True
            torch.set_num_threads(cores)

    def _schedule(self) -> None:
        while (self._ready or self._waiting) and not self.stopping:
            if not self._ready:
                self.fail_everywhere(ExchangeMismatch, self._explain_deadlock())
            if self._random is not None:
                self._ready.rotate(self._random.randrange(len(self._ready)))
            self._running = self._ready.popleft()
            self._turns[self._running].put(None)
            self._await_pause()

    def _await_pause(self) -> None:
        # Poll, because a signal delivered to another thread would not interrupt this wait.
        while True:
            with suppress(Empty):
                return self._paused.get(timeout=0.5)

    def _pause(self, rank: int) -> None:
        self._paused.put(None)
        self._await_turn(rank)

    def _await_turn(self, rank: int) -> None:
        self._turns[rank].get()
        if self.stopping:
            raise RankEnded

    def _fail(self, rank: int, error: BaseException) -> None:
        if self._failure is None:
            self._failure = error
            if hasattr(error, "add_note"):  # Exception notes require Python 3.11.
                error.add_note(f"on rank {rank} of {self.size} of the simulation")
        if self._error is None:  # Otherwise, let each rank handle the shared error.
            self.stopping = True

    def _check(self, rank: int) -> None:
        if self.finished:
            raise rank_error(
                RankAndSize(rank=rank, size=self.size),
                "simulate",
                "cannot exchange after the end of the simulation",
                "exchange and call backward() inside the simulated function",
                kind=ExchangeClosed,
            )
        if self.stopping:
            raise RankEnded
        if self._error is not None:
            kind, text = self._error
            raise kind(text)


class SimulatedTransport:
    """The :class:`~collectives.transport.Transport` of one simulated rank."""

    def __init__(self, world: World, rank: int) -> None:
        self._world = world
        self.rank, self.size = rank, world.size

    def __deepcopy__(self, memo: dict[int, object]) -> SimulatedTransport:
        """Return ``self``, so that a copied module stays in the same simulation."""
        return self

    def connect(self, peer: int, deadline: float) -> None:
        """Do nothing, because simulated ranks are always connected."""

    def send_envelope(
        self, peer: int, header: bytes, payload: Sequence[Tensor], label: object
    ) -> None:
        """Send an envelope; see :meth:`World.post` for the errors."""
        data = b"".join([header, *map(memory_of, payload)])
        end = _PostedMessage(
            self.rank, peer, receive=False, tensor=None, exchange=label, done=True, data=data
        )
        self._world.post(self.rank, [end], label)
        if payload:
            self._world.count(self.rank, peer, len(data) - len(header))

    def receive_envelope(self, peer: int, deadline: float, label: object) -> bytes:
        """Return the next envelope from ``peer``; see :meth:`World.wait` for the errors."""
        del deadline  # Deadlocks are detected immediately.
        end = _PostedMessage(self.rank, peer, receive=True, tensor=None, exchange=label)
        self._world.post(self.rank, [end], label)
        self._world.wait(self.rank, [end])
        return end.data

    def waiting_order(self, peers: Sequence[int]) -> list[int]:
        """Return the peers in the given order."""
        return list(peers)

    def post(self, messages: Sequence[Message], label: object) -> list[SimulatedWork]:
        """Start all messages of one exchange; see :meth:`World.post` for the errors."""
        ends = [_PostedMessage(self.rank, m.peer, m.receive, m.tensor, label) for m in messages]
        self._world.post(self.rank, ends, label)
        return [SimulatedWork(self._world, self.rank, ends)]

    def alive(self) -> bool:
        """Return whether the simulation is still running."""
        return not self._world.stopping

    def abort(self, error: Exception) -> None:
        """Raise ``error`` on every rank, in its current wait or at its next exchange."""
        self._world.fail_everywhere(type(error), str(error))


class SimulatedWork:
    """The handle to the messages of one simulated exchange."""

    peer = None  # No watchdog needs to know.
    in_background = True

    def __init__(self, world: World, rank: int, ends: Sequence[_PostedMessage]) -> None:
        self._world, self._rank, self._ends = world, rank, ends

    def wait(self, deadline: float) -> None:
        """Wait for delivery; see :meth:`World.wait` for the errors."""
        del deadline  # Deadlocks are detected immediately.
        self._world.wait(self._rank, self._ends)


def _done(ends: Sequence[_PostedMessage]) -> bool:
    return all(end.done for end in ends)


def _diagnose(rank: int, label: object, other_rank: int, other: object) -> tuple[str, str] | None:
    """Return a problem and its remedy. Labels belong to the engine, which is a higher layer."""
    diagnose = getattr(label, "diagnose", None)
    return None if diagnose is None else diagnose(rank, other, other_rank)


def _remedy_for_absence(label: object) -> str:
    remedy = getattr(label, "remedy_for_absence", None)
    return _REMEDY if remedy is None else remedy()


def _report(what: str, items: Iterable[object], remedy: str) -> str:
    lines = [str(item) for item in items]
    more = [f"... and {len(lines) - _LINES_SHOWN} more"] if len(lines) > _LINES_SHOWN else []
    return "\n  ".join([f"simulate: {what}", *lines[:_LINES_SHOWN], *more, remedy])
