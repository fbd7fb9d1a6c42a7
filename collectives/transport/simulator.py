"""Many ranks in one process: a thread per rank, of which one runs at a time.

A rank runs until it waits for a message that is not there yet; then the next one runs. So a
deadlock is no suspicion after a timeout: it is certain as soon as every rank waits, and the report
says who waits for whom. Messages behave as on gloo and NCCL: a send is done when its receive has
been posted, and its tensor is read then.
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

# With less, an endless recursion through torch ends in a segmentation fault and not in a
# RecursionError. Only the part that is used costs memory.
_STACK_BYTES = 1024 * 1024
_LINES_SHOWN = 8
_REMEDY = (
    "every rank must make the same exchanges in the same order, with the same shapes (or with"
    " shapes='discover'), in backward too (a loss that does not depend on every exchange needs"
    " loss = exchange.join(loss))"
)


class Traffic(NamedTuple):
    """What one rank sent to another.

    Args:
        messages: Number of messages that arrived.
        bytes: Their size in all.
    """

    messages: int
    bytes: int


class RankEnded(SystemExit):
    """Ends a rank when the run is over. A SystemExit, since threads end silently with it."""


@dataclass(slots=True, eq=False)
class _End:
    """One end of a message, posted by ``rank``."""

    rank: int
    message: Message
    exchange: object
    done: bool = False
    copy: bytes | None = None  # the bytes that a buffered send read early

    def __str__(self) -> str:
        tensor, peer, tag, receive, _ = self.message
        what = f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}"
        way = f"receives {what} from" if receive else f"sends {what} to"
        return f"rank {self.rank} {way} rank {peer} (tag {tag}) in {self.exchange}"


class World:
    """The ranks of one simulated run and the messages between them.

    Args:
        size: Number of ranks.
        seed: The seed of a random order in which ranks run; None: they take turns.
        buffered: Whether a send is copied, and done, when it is posted.
        tags: Whether messages match by tag, as on gloo; otherwise by order alone, as on NCCL.
    """

    def __init__(
        self, size: int, *, seed: int | None = None, buffered: bool = False, tags: bool = True
    ) -> None:
        self.size, self.tags = size, tags
        self.stopping = False  # no rank may go on
        self.finished = False  # all ranks have ended
        self.traffic: dict[tuple[int, int], Traffic] = {}
        self._random = None if seed is None else random.Random(seed)
        self._buffered = buffered
        self._posted: dict[tuple[int, int, int], deque[_End]] = {}
        self._progress: list[tuple[int, object]] = [
            (0, "no exchange")
        ] * size  # for each rank: how many, and the last
        # Who runs: a rank waits for its turn in `_turns`, the scheduler for the rank in `_paused`.
        self._turns: list[SimpleQueue[None]] = [SimpleQueue() for _ in range(size)]
        self._paused: SimpleQueue[None] = SimpleQueue()
        self._ready = deque(range(size))
        self._waiting: dict[int, Sequence[_End]] = {}
        self._running = 0
        # What went wrong: an error for every rank, and the first exception that left a program.
        self._error: tuple[type[ExchangeError], str] | None = None
        self._failure: BaseException | None = None

    def run(self, program: Callable[[SimulatedTransport], T]) -> list[T]:
        """Run ``program`` on every rank, and return what it returned, by rank.

        Raises:
            ExchangeMismatch: The ranks wait for each other for ever, or a message was left over.
            BaseException: The first exception that left ``program`` on any rank.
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
            raise ExchangeMismatch(_report("messages without their other end", unmatched))
        return [results[rank] for rank in range(self.size)]

    def post(self, rank: int, messages: Sequence[Message], exchange: object) -> list[_End]:
        """Post ``rank``'s ends of the messages of one exchange.

        Raises:
            ExchangeError: The two ends of a message do not fit, or the run has failed before.
        """
        self._check(rank)
        if self._random is not None:  # others may overtake
            self._ready.append(rank)
            self._pause(rank)
        self._progress[rank] = self._progress[rank][0] + 1, exchange
        ends = [_End(rank, message, exchange) for message in messages]
        for end in ends:
            self._match(end)
        return ends

    def wait(self, rank: int, ends: Sequence[_End]) -> None:
        """Return when ``rank``'s messages have been moved.

        Raises:
            ExchangeError: They never will be.
        """
        if not _done(ends):
            self._check(rank)
            self._waiting[rank] = ends
            self._pause(rank)
        if not _done(ends):
            self._check(rank)

    def fail_everywhere(self, kind: type[ExchangeError], text: str) -> None:
        """Make every rank raise this error: where it waits now, or at its next exchange."""
        if self._error is None:
            self._error = kind, text
        self._ready.extend(sorted(self._waiting))
        self._waiting.clear()

    # ---- messages ----

    def _match(self, end: _End) -> None:
        """Move the message if its other end has been posted; otherwise keep this one."""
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

    def _move(self, send: _End, recv: _End) -> None:
        source, target = send.message.tensor, recv.message.tensor
        if (source.dtype, source.numel()) != (target.dtype, target.numel()):
            text = _report("the two ends of a message do not fit", [send, recv])
            self.fail_everywhere(ExchangeMismatch, text)
            raise ExchangeMismatch(text)
        # Bytes, as on a wire: neither autograd nor the mode of this thread has a say.
        ctypes.memmove(target.data_ptr(), send.copy or source.data_ptr(), source.nbytes)
        send.done = recv.done = True

    def _explain_deadlock(self) -> str:
        # The ranks that came least far are nearest to the cause: the others wait because of them.
        ranks = sorted(self._waiting, key=lambda rank: (self._progress[rank][0], rank))
        waiting = [next(end for end in self._waiting[rank] if not end.done) for rank in ranks]
        ended = [
            f"rank {rank} has ended; its last was {self._progress[rank][1]}"
            for rank in sorted({end.message.peer for end in waiting} - self._waiting.keys())
        ]
        what = f"no rank can go on: {len(waiting)} of {self.size} ranks wait for a message"
        at = {end.rank: end.exchange for end in waiting}
        pairs = [(end.rank, end.message.peer) for end in waiting if end.message.peer in at]
        differences = [
            f"rank {a} and rank {b} differ in {text}"
            for a, b in pairs
            if a < b or (b, a) not in pairs
            if (text := _difference(at[a], at[b]))
        ]
        return _report(what, [*differences, *ended, *waiting])

    # ---- who runs ----

    def _run_threads(self, main: Callable[[int], None]) -> None:
        """Run ``main(rank)`` in a thread per rank; return when all threads have ended."""
        threads: list[threading.Thread] = []
        # Each thread that computes starts as many more: all ranks together get what we have.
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
        except BaseException:  # Ctrl-C, while a rank may compute for a long time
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
        # In slices: a signal may reach another thread, and then it does not end this one's wait.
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
            if hasattr(error, "add_note"):  # Python 3.11
                error.add_note(f"on rank {rank} of {self.size} of the simulation")
        if self._error is None:  # otherwise each rank meets that error, and may handle it
            self.stopping = True

    def _check(self, rank: int) -> None:
        if self.finished:
            raise ExchangeClosed(
                f"simulate: an exchange after the end of the simulation (rank {rank} of"
                f" {self.size}); exchange and call backward() inside the simulated function"
            )
        if self.stopping:
            raise RankEnded
        if self._error is not None:
            kind, text = self._error
            raise kind(text)


class SimulatedTransport:
    """One rank's end of a :class:`World`: a :class:`~collectives.transport.Transport`."""

    def __init__(self, world: World, rank: int) -> None:
        self._world = world
        self.rank, self.size, self.tagged = rank, world.size, world.tags

    def __deepcopy__(self, memo: dict[int, object]) -> SimulatedTransport:
        """Return itself: a copied module exchanges in the same world."""
        return self

    def post(self, messages: Sequence[Message], description: object) -> list[SimulatedWork]:
        """Start all messages of one exchange; see :meth:`World.post` for the errors."""
        ends = self._world.post(self.rank, messages, description)
        return [SimulatedWork(partial(self._world.wait, self.rank, ends))]

    def alive(self) -> bool:
        """Return whether the simulation still runs."""
        return not self._world.stopping

    def abort(self) -> None:
        """Make every rank fail where it waits, or at its next exchange."""
        text = f"simulate: rank {self.rank} of {self.size} has aborted its group"
        self._world.fail_everywhere(PeerLost, text)


class SimulatedWork:
    """The messages of one exchange on their way."""

    def __init__(self, wait: Callable[[], None]) -> None:
        self._wait = wait

    def wait(self, timeout: timedelta | None = None) -> None:  # noqa: ARG002
        """Return when all have moved; see :meth:`World.wait` for the errors.

        Args:
            timeout: Not used: a wait without an end is noticed at once.
        """
        self._wait()


def _done(ends: Sequence[_End]) -> bool:
    return all(end.done for end in ends)


def _difference(mine: object, theirs: object) -> str:
    compare = getattr(mine, "difference", None)
    return "" if compare is None else str(compare(theirs))


def _report(what: str, facts: Iterable[object]) -> str:
    lines = [str(fact) for fact in facts]
    more = [f"... and {len(lines) - _LINES_SHOWN} more"] if len(lines) > _LINES_SHOWN else []
    return "\n  ".join([f"simulate: {what}", *lines[:_LINES_SHOWN], *more, _REMEDY])
