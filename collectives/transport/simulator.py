"""Runs many ranks in one process, as threads that take turns.

A rank runs until it blocks on a message, and then the next rank runs. A deadlock is therefore
detected exactly, without a timeout. As on gloo and NCCL, a send reads its tensor and completes only
when the matching receive has been posted.
"""

from __future__ import annotations

import ctypes
import random
import threading
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import torch

from ..errors import ExchangeClosed, ExchangeError, ExchangeMismatch, PeerLost

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from datetime import timedelta

    from . import Message

T = TypeVar("T")

# With a smaller stack, infinite recursion through torch segfaults instead of raising an error.
_STACK_BYTES = 1024 * 1024
_LINES_SHOWN = 8
_REMEDY = (
    "every rank must make the same exchanges in the same order, with the same shapes (or with"
    " shapes='discover'), in backward too (a loss that does not depend on every exchange needs"
    " loss = exchange.join(loss))"
)


class Traffic(NamedTuple):
    """The traffic from one rank to another.

    Args:
        messages: The number of delivered messages.
        bytes: Their total size.
    """

    messages: int
    bytes: int


class RankEnded(SystemExit):
    """Terminates a rank. It derives from SystemExit so that the thread exits silently."""


@dataclass(slots=True, eq=False)
class _PostedMessage:
    """A send or receive posted by ``rank``."""

    rank: int
    message: Message
    exchange: object
    done: bool = False
    copy: bytes | None = None  # the data of a buffered send

    def __str__(self) -> str:
        tensor, peer, tag, receive, _ = self.message
        what = f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}"
        direction = f"receives {what} from" if receive else f"sends {what} to"
        return f"rank {self.rank} {direction} rank {peer} (tag {tag}) in {self.exchange}"


class World:
    """The ranks of one simulation and the messages between them.

    Args:
        size: The number of ranks.
        seed: Seeds a random schedule. By default, ranks run in round-robin order.
        buffered: Whether sends are copied and complete immediately.
        tags: Whether payloads are matched by tag, as on gloo, or only by order, as on NCCL.
    """

    def __init__(
        self, size: int, *, seed: int | None = None, buffered: bool = False, tags: bool = True
    ) -> None:
        self.size, self.tags = size, tags
        self.stopping = False
        self.finished = False  # All threads have exited.
        self.traffic: dict[tuple[int, int], Traffic] = {}
        self._random = None if seed is None else random.Random(seed)
        self._buffered = buffered
        self._posted: dict[tuple[int, int, int], deque[_PostedMessage]] = {}
        # The number of exchanges that each rank has posted, and the latest one.
        self._progress: list[tuple[int, object]] = [(0, "none")] * size
        # A rank blocks on its queue in `_turns`, and the scheduler blocks on `_paused`.
        self._turns: list[SimpleQueue[None]] = [SimpleQueue() for _ in range(size)]
        self._paused: SimpleQueue[None] = SimpleQueue()
        self._ready = deque(range(size))
        self._waiting: dict[int, Sequence[_PostedMessage]] = {}
        self._running = 0
        # The error to raise on all ranks, and the first exception that escaped a program.
        self._error: tuple[type[ExchangeError], str] | None = None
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
            raise ExchangeMismatch(_report("unmatched messages", unmatched))
        return [results[rank] for rank in range(self.size)]

    def post(
        self, rank: int, messages: Sequence[Message], exchange: object
    ) -> list[_PostedMessage]:
        """Post the sends and receives of one exchange on ``rank``.

        Raises:
            ExchangeError: A send and its receive are incompatible, or the simulation has failed.
        """
        self._check(rank)
        if self._random is not None:  # lets other ranks run first
            self._ready.append(rank)
            self._pause(rank)
        self._progress[rank] = self._progress[rank][0] + 1, exchange
        ends = [_PostedMessage(rank, message, exchange) for message in messages]
        for end in ends:
            self._match(end)
        return ends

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

    def fail_everywhere(self, kind: type[ExchangeError], text: str) -> None:
        """Raise an error on every rank, in its current wait or at its next exchange."""
        if self._error is None:
            self._error = kind, text
        self._ready.extend(sorted(self._waiting))
        self._waiting.clear()

    # ---- messages ----

    def _match(self, end: _PostedMessage) -> None:
        """Deliver the message if its counterpart has been posted, and queue it otherwise."""
        tensor, peer, tag, receive, control = end.message
        if self._buffered and not receive:
            end.copy, end.done = ctypes.string_at(tensor.data_ptr(), tensor.nbytes), True
        source, destination = (peer, end.rank) if receive else (end.rank, peer)
        key = source, destination, tag if self.tags or control else -1
        ends = self._posted.setdefault(key, deque())
        if not ends or ends[0].message.receive == receive:
            ends.append(end)
            return
        other = ends.popleft()
        if not ends:
            del self._posted[key]
        send, recv = (other, end) if receive else (end, other)
        self._move(send, recv)
        messages, size = self.traffic.get((source, destination), (0, 0))
        self.traffic[source, destination] = Traffic(messages + 1, size + tensor.nbytes)
        if other.rank in self._waiting and _done(self._waiting[other.rank]):
            del self._waiting[other.rank]
            self._ready.append(other.rank)

    def _move(self, send: _PostedMessage, recv: _PostedMessage) -> None:
        source, target = send.message.tensor, recv.message.tensor
        if (source.dtype, source.numel()) != (target.dtype, target.numel()):
            text = _report("a send does not match its receive", [send, recv])
            self.fail_everywhere(ExchangeMismatch, text)
            raise ExchangeMismatch(text)
        # A raw copy bypasses autograd and dispatch modes, as a real transport does.
        ctypes.memmove(target.data_ptr(), send.copy or source.data_ptr(), source.nbytes)
        send.done = recv.done = True

    def _explain_deadlock(self) -> str:
        # The ranks with the least progress are closest to the root cause.
        ranks = sorted(self._waiting, key=lambda rank: (self._progress[rank][0], rank))
        waiting = [next(end for end in self._waiting[rank] if not end.done) for rank in ranks]
        ended = [
            f"rank {rank} has finished; last exchange: {self._progress[rank][1]}"
            for rank in sorted({end.message.peer for end in waiting} - self._waiting.keys())
        ]
        what = f"deadlock: {len(waiting)} of {self.size} ranks wait for a message"
        at = {end.rank: end.exchange for end in waiting}
        pairs = [(end.rank, end.message.peer) for end in waiting if end.message.peer in at]
        differences = [
            f"rank {a} and rank {b} differ in {text}"
            for a, b in pairs
            if a < b or (b, a) not in pairs
            if (text := _difference(at[a], at[b]))
        ]
        return _report(what, [*differences, *ended, *waiting])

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
            raise ExchangeClosed(
                f"simulate: cannot exchange after the end of the simulation (rank {rank} of"
                f" {self.size}); exchange and call backward() inside the simulated function"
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
        self.rank, self.size, self.tagged = rank, world.size, world.tags

    def __deepcopy__(self, memo: dict[int, object]) -> SimulatedTransport:
        """Return ``self``, so that a copied module stays in the same simulation."""
        return self

    def post(self, messages: Sequence[Message], description: object) -> list[SimulatedWork]:
        """Start all messages of one exchange; see :meth:`World.post` for the errors."""
        ends = self._world.post(self.rank, messages, description)
        return [SimulatedWork(partial(self._world.wait, self.rank, ends))]

    def alive(self) -> bool:
        """Return whether the simulation is still running."""
        return not self._world.stopping

    def abort(self) -> None:
        """Fail every rank, in its current wait or at its next exchange."""
        text = f"simulate: rank {self.rank} of {self.size} has aborted its group"
        self._world.fail_everywhere(PeerLost, text)


class SimulatedWork:
    """The handle to the messages of one simulated exchange."""

    def __init__(self, wait: Callable[[], None]) -> None:
        self._wait = wait

    def wait(self, timeout: timedelta | None = None) -> None:  # noqa: ARG002
        """Wait for delivery; see :meth:`World.wait` for the errors.

        Args:
            timeout: Ignored, because deadlocks are detected immediately.
        """
        self._wait()


def _done(ends: Sequence[_PostedMessage]) -> bool:
    return all(end.done for end in ends)


def _difference(local: object, remote: object) -> str:
    compare = getattr(local, "difference", None)
    return "" if compare is None else str(compare(remote))


def _report(what: str, items: Iterable[object]) -> str:
    lines = [str(item) for item in items]
    more = [f"... and {len(lines) - _LINES_SHOWN} more"] if len(lines) > _LINES_SHOWN else []
    return "\n  ".join([f"simulate: {what}", *lines[:_LINES_SHOWN], *more, _REMEDY])
