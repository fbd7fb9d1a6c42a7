"""Runs plans over one group: posts all messages of an exchange, then waits for all of them."""

from __future__ import annotations

import os
import sys
import threading
import time
import weakref
from contextlib import ExitStack, nullcontext
from datetime import timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, NoReturn

import torch
import torch.distributed as dist
from torch.autograd import profiler
from torch.autograd.graph import increment_version
from torch.fx.experimental.proxy_tensor import get_proxy_mode
from torch.utils._python_dispatch import _disable_current_modes

from ..errors import ArgumentError, ExchangeError, PendingDropped
from ..transport import Message
from ..transport.process_group import ProcessGroupTransport
from ..utils.call_site import find_call_site
from ..utils.memory import LARGE, allocate
from ..utils.torch_internals import inside_backward
from . import handshake
from .flight_recorder import Entry, FlightRecorder, at_step
from .messages import checksum
from .order import BackwardOrder
from .watchdog import describe

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from torch import Tensor
    from torch.distributed import ProcessGroup

    from ..transport import Transport, Work
    from .flight_recorder import FlightRecord
    from .messages import Bucket
    from .prepared import ExchangeLike, Options, PreparedCall
    from .watchdog import Watchdog

# Called with the name of each exchange, beside torch's own profiler (Lightning's profilers).
PROFILERS: list[Callable[[str], AbstractContextManager[object]]] = []


_generation = [0]  # how many forks lie between this process and the first


def _after_fork() -> None:
    _generation[0] += 1


if hasattr(os, "register_at_fork"):  # not on Windows, which does not fork
    os.register_at_fork(after_in_child=_after_fork)


class Communicator:
    """All exchanges over one group on this rank, in the order that its ranks agree on.

    Args:
        transport: Moves the bytes; None: this process is alone.
        device: Where exchanged tensors live.
        group: The process group, if there is one.
    """

    def __init__(
        self, transport: Transport | None, device: torch.device, group: ProcessGroup | None = None
    ) -> None:
        self.transport, self.device, self.group = transport, device, group
        self.rank, self.size = (transport.rank, transport.size) if transport else (0, 1)
        self.here = f"(rank {self.rank} of {self.size})"
        self.number = 0
        self.marks: tuple[int, ...] = ()  # where the training loop stands
        self.marked = False  # set by mark_step, which takes precedence over the runtime
        self.loop: tuple[int, ...] = ()  # position in a loop of even_steps
        # Started exchanges that were thrown away: what they are, and how to finish them.
        self.dropped: list[tuple[str, Callable[[], object]]] = []
        self.order = BackwardOrder()
        self.recorder = FlightRecorder()
        self.watchdog: Watchdog | None = None
        self.headers = handshake.Headers(device, self.recorder)
        self.receiving: set[int] = set()  # memory that started exchanges will write to
        self.failure = ""  # why nothing can be exchanged any more
        self._owners = 0
        self._handshake_done = self.size == 1 or group is None
        self._handshake_started = False  # if it then fails, it tells the others by itself
        self._generation = _generation[0]
        self._initialized = dist.is_initialized()
        self._thread: threading.Thread | None = None  # the one that exchanges

    def run(
        self, call: PreparedCall, tensors: Sequence[Tensor], options: Options
    ) -> tuple[Entry, list[Tensor]]:
        """Send tensors and return what arrives, one tensor for each receive of the plan.

        Raises:
            ExchangeError: The exchange failed, or an earlier one did.
        """
        with _surroundings(call, ""):
            request = self._begin(call, tensors, options)
            return request.entry, request.finish()

    def start(self, call: PreparedCall, tensors: Sequence[Tensor], options: Options) -> Request:
        """Post all messages of an exchange; ``wait()`` on the result returns what arrives."""
        with _surroundings(call, "post"):
            return self._begin(call, tensors, options)

    def _begin(self, call: PreparedCall, tensors: Sequence[Tensor], options: Options) -> Request:
        exchange = call.exchange
        self.get_ready()
        if not self._handshake_done:
            self._meet(call, options.timeout)
        if exchange.read_step is not None:
            marks = exchange.read_step()  # after mark_step() too: it also looks for a new Trainer
            self.marks = self.marks if self.marked else marks
        if not exchange.owner:
            self._owners += 1
            exchange.owner = self._owners
        number = options.number
        if not number:
            self.number = number = self.number + 1
        description = at_step(call.messages.description, self.marks + self.loop)
        place = find_call_site(sys._getframe(3))  # frames 0 to 2 are always our own functions
        entry = self.recorder.start(
            Entry(number, description, call.messages.peers, place, exchange.owner)
        )
        return Request(self, call, tensors, entry, options, options.timeout or exchange.timeout)

    def usable(self) -> bool:
        """Return whether this process may use it: the group exists, and no fork came in between.

        One of a process alone is looked up again once there is a default group.
        """
        if self._generation != _generation[0]:
            return False
        if self.transport is None:
            return self._initialized == dist.is_initialized()
        return self.transport.alive()

    def get_ready(self) -> None:
        """Raise what earlier exchanges of the group left behind.

        Raises:
            ExchangeError: One of them failed, or another thread exchanges over the group.
            PendingDropped: A started exchange was thrown away; its messages are finished first.
        """
        if self.failure:
            raise ExchangeError(
                f"this group cannot be used any more {self.here}, because {self.failure}. Start"
                " the processes again from the last checkpoint, or make a new process group and a"
                " new Exchange"
            )
        thread = threading.current_thread()
        if self._thread is not thread and not inside_backward():
            if self._thread is not None and self._thread.is_alive():
                raise ExchangeError(
                    f"exchange in thread {thread.name!r}: this group belongs to thread"
                    f" {self._thread.name!r}, which exchanged over it first {self.here}; two"
                    " threads would mix up their messages: exchange in one, or give each a process"
                    " group"
                )
            self._thread = thread
        if self.dropped:
            dropped, self.dropped[:] = list(self.dropped), []
            for _, finish in dropped:
                finish()
            labels = [label for label, _ in dropped if label]
            if labels:
                raise PendingDropped(
                    f"{labels[0]}: the Pending was thrown away {self.here}; keep it and call wait()"
                    " on every rank, or use the operation without start_"
                )

    def _meet(self, call: PreparedCall, timeout: float) -> None:
        """Meet all ranks before the first exchange of the group."""
        assert isinstance(self.transport, ProcessGroupTransport)
        self._handshake_started = True
        self.watchdog = handshake.meet(
            self.transport,
            self.recorder,
            topology=call.exchange.identity.topology,
            verify=call.exchange.identity.verify,
            timeout=timeout or call.exchange.timeout,
            place=str(find_call_site()),
        )
        self._handshake_done = True

    def fail(self, entry: Entry, error: BaseException, timeout: float) -> BaseException:
        """Return what to raise for an error of the transport; the group is broken after it."""
        if self.watchdog is not None:
            error = self.watchdog.explain(entry, error, timeout)
        known = str(error).splitlines()[0] if isinstance(error, ExchangeError) else ""
        self.failure = self.failure or known or f"{entry} failed: {describe(error)}"
        backward = entry.description.phase.startswith("backward")
        skipped = self.order.skipped(entry.number if backward else 0)
        if skipped is not None and isinstance(error, ExchangeError):
            # Copied, since the simulator raises one error in all ranks.
            return type(error)(
                f"{error}\nThis rank never ran the backward of {skipped}: its loss does not depend"
                " on it, and other ranks wait there. Tie all exchanges to the loss: loss ="
                " exchange.join(loss)"
            )
        return error

    def leave(self, reason: str, *, failed: bool = False) -> None:
        """Exchange no more, and tell the other ranks why.

        Args:
            reason: What this rank did: "is at the end of its block", "raised ValueError: ...".
            failed: Whether the others are to fail at once, and not only where they wait for it.
        """
        self.failure = self.failure or f"this rank {reason}"
        if self.watchdog is not None:
            self.watchdog.leave(reason, failed=failed)
        elif not self._handshake_done and self.group is not None and self.transport is not None:
            if not self._handshake_started:
                handshake.stay_away([self.group], reason)
            if failed:
                self.transport.abort()

    def close(self, exchange: ExchangeLike) -> None:
        """Tell the other ranks that one Exchange of the group is closed."""
        if self.watchdog is not None:
            self.watchdog.close(exchange.owner)
        if self.dropped:
            self.get_ready()

    def flight_record(self) -> FlightRecord:
        """Return the last exchanges of this rank."""
        if self.watchdog is not None:
            return self.watchdog.record(failure=self.failure)
        return self.recorder.take(self.rank, self.size, failure=self.failure)


class Request:
    """An exchange that has been posted. Keep it until ``wait`` has returned.

    gloo loses a message whose handle is dropped, and writes into memory that was freed.
    """

    __slots__ = (
        "_copies", "_messages", "_works", "call", "communicator", "entry", "options", "results",
        "timeout",
    )  # fmt: skip

    def __init__(
        self,
        communicator: Communicator,
        call: PreparedCall,
        tensors: Sequence[Tensor],
        entry: Entry,
        options: Options,
        timeout: float,
    ) -> None:
        self.communicator, self.call, self.entry = communicator, call, entry
        self.options, self.timeout = options, timeout
        self.results: list[Tensor] = []
        self._messages: list[Message] = []
        self._works: Sequence[Work] = ()
        self._copies: list[Callable[[], object]] = []  # copy received buckets to the results
        try:
            self._start(tensors)
        except BaseException as error:  # noqa: BLE001 - raised again
            self._fail(error)

    def _start(self, tensors: Sequence[Tensor]) -> None:
        call, plan, options, entry = self.call, self.call.messages, self.options, self.entry
        communicator = self.communicator
        transport, device = communicator.transport, communicator.device
        new = torch.empty if plan.bytes_received < LARGE else allocate
        self.results = results = (
            [new(size=shape, dtype=dtype, device=device) for shape, dtype in call.expected]
            if options.out is None
            else list(options.out)
        )
        for i, j in plan.copies:
            results[j].copy_(tensors[i])
        for j in plan.fills:
            # Some data types (float4, bits) can be zeroed and not filled.
            results[j].fill_(options.fill) if options.fill else results[j].zero_()
        # Part of all tags. Multiplying by an odd number maps different numbers to different bits.
        mix = (entry.number * 0x9E3779B1 ^ checksum(entry.description.step)) & 0x7FFFFFFF
        self._messages = messages = [
            Message(
                self._buffer_for(bucket) if bucket.receive else _pack(tensors, bucket.indices),
                bucket.peer,
                bucket.digest ^ mix,
                bucket.receive,
            )
            for bucket in plan.buckets
        ]
        if transport is not None and messages:
            if not transport.tagged or entry.description.verify == "always":
                communicator.headers.compare(transport, entry, self.timeout)
            self._works = transport.post(messages, entry)

    def wait(self) -> list[Tensor]:
        """Return what has arrived, one tensor for each receive of the plan. Call it once.

        Raises:
            ExchangeError: A message did not come in time, or a connection is lost.
        """
        with _surroundings(self.call, "wait"):
            results = self.finish()
        # A result that needs a gradient keeps its graph alive, and the graph keeps this object.
        self.results, self._works, self._messages, self._copies = [], (), [], []
        return results

    def finish(self) -> list[Tensor]:
        """Wait for all messages, and copy what came in buckets to the results."""
        entry = self.entry
        begun = self.communicator.recorder.wait(entry)
        limit = _seconds(self.timeout)
        try:
            for work in self._works:
                work.wait(limit)
                waited = time.monotonic() - begun
                if waited > 0.1:  # after shorter waits a new limit is not worth the time it takes
                    limit = _seconds(max(0.001, round(self.timeout - waited, 1)))
            for copy in self._copies:
                copy()
        except BaseException as error:  # noqa: BLE001 - raised again
            self._fail(error)
        for buffer in self.options.out or ():
            if not buffer.is_inference():
                increment_version(buffer)  # it was written to behind autograd's back
        self._count(entry.finish(), begun)
        return self.results

    def _fail(self, error: BaseException) -> NoReturn:
        if not self._messages:  # this rank alone has failed, such as out of memory
            if self.communicator.size > 1:
                self.communicator.leave(f"raised {describe(error)}", failed=True)
            raise error
        _abandoned.append(self)  # the transport may still write to its tensors
        failure = self.communicator.fail(self.entry, error, self.timeout)
        self.communicator.recorder.give_up()
        if failure is error:
            raise error
        raise failure from error

    def _count(self, now: float, begun: float) -> None:
        counted, plan = self.call.statistics, self.call.messages
        counted.exchanges += 1
        if plan.peers:
            counted.messages_sent += plan.messages_sent
            counted.bytes_sent += plan.bytes_sent
            counted.bytes_received += plan.bytes_received
            counted.seconds += now - self.entry.begun
            counted.waited += now - begun

    def _buffer_for(self, bucket: Bucket) -> Tensor:
        """Return where to receive a message; note the copy that is then to be made."""
        first = self.results[bucket.indices[0]]
        if len(bucket.indices) == 1 and (self.options.out is None or first.is_contiguous()):
            return first
        results = [self.results[i] for i in bucket.indices]
        buffer = torch.empty(sum(bucket.sizes), dtype=first.dtype, device=first.device)
        pieces = buffer.split_with_sizes(bucket.sizes)
        views = [piece.view_as(x) for piece, x in zip(pieces, results, strict=True)]
        self._copies.append(lambda: torch._foreach_copy_(results, views))
        return buffer


@lru_cache(maxsize=1024)
def _seconds(number: float) -> timedelta:
    return timedelta(seconds=number)


_abandoned: list[Request] = []


def _pack(tensors: Sequence[Tensor], indices: Sequence[int]) -> Tensor:
    """Return one contiguous tensor with the data of the tensors at these positions."""
    if len(indices) == 1:
        x = tensors[indices[0]]
        return (x.resolve_conj() if x.is_complex() else x).resolve_neg().contiguous()
    return torch.cat([tensors[i].flatten() for i in indices])


def _surroundings(call: PreparedCall, part: str) -> AbstractContextManager[object]:
    """Return what is entered around a part of an exchange.

    It shows profilers a range, and hides the operators used here from dispatch modes, such as the
    policy of a selective checkpoint, which would replay their results.
    """
    watched = profiler._is_profiler_enabled or PROFILERS
    if not watched and not torch._C._len_torch_dispatch_stack():
        return _NOTHING
    if get_proxy_mode() is not None:
        raise ArgumentError(
            f"{call.plan.operation}: make_fx would record what arrives now as constants; trace the"
            " code without its exchanges, or compile it with torch.compile"
        )
    entered = ExitStack()
    if watched:
        text = f"{call.range} {part}".rstrip()
        for profile in PROFILERS:
            entered.enter_context(profile(text))
        if profiler._is_profiler_enabled:
            entered.enter_context(profiler.record_function(text))
    entered.enter_context(_disable_current_modes())
    return entered


_NOTHING = nullcontext()
_communicators: weakref.WeakKeyDictionary[object, Communicator] = weakref.WeakKeyDictionary()


def communicator_of(
    owner: ProcessGroup | Transport, make: Callable[[], Communicator]
) -> Communicator:
    """Return the communicator of a process group, or of the simulator's transport."""
    found = _communicators.get(owner)
    if found is None:
        found = _communicators[owner] = make()
    return found


def leave_all(reason: str, *, failed: bool = False) -> None:
    """Leave all groups of this process: see :meth:`Communicator.leave`; takes seconds at most."""
    for communicator in list(_communicators.values()):
        if communicator.usable():
            communicator.leave(reason, failed=failed)
    groups: list[ProcessGroup] = list(dist.distributed_c10d._world.pg_map)
    others = [group for group in groups if group not in _communicators and group.size() > 1]
    handshake.stay_away(others, reason)


def known_cause(group: ProcessGroup) -> str:
    """Return why exchanges over a group have failed, if a rank has said so."""
    communicator = _communicators.get(group)
    watchdog = None if communicator is None else communicator.watchdog
    return "" if watchdog is None else watchdog.known_cause()


def release(group: ProcessGroup) -> None:
    """Let go of all that is kept for a group that was destroyed."""
    communicator = _communicators.pop(group, None)
    if communicator is not None:
        communicator.order = BackwardOrder()  # the last token's graph refers to the communicator
        if communicator.watchdog is not None:
            communicator.watchdog.stop()
