"""Messages over a process group of ``torch.distributed``.

gloo matches messages by tag, so each is posted by itself, through the backend's own ``send`` and
``recv``: half the time of ``dist.P2POp``. NCCL ignores tags and wants all messages of an exchange
in one batch; there they travel over a group of our own, or those of DDP would come in between.
"""

from __future__ import annotations

import warnings
import weakref
from collections import Counter, defaultdict
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Literal, Protocol, cast

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]  # not listed

from ..errors import ContextError
from ..utils.timeouts import CallTimeoutError, call_with_timeout
from . import RESERVED_TAG, Message, Work
from .same_host import SameHost, move_messages, open_groups, waiting_connections

if TYPE_CHECKING:
    from collections.abc import Sequence

    from torch import Tensor
    from torch.distributed import ProcessGroup

_AT_END = 0x7FFFFFF1


class _Backend(Protocol):
    """What torch's stubs do not list of a backend."""

    def send(self, tensors: list[Tensor], peer: int, tag: int) -> Work: ...

    def recv(self, tensors: list[Tensor], peer: int, tag: int) -> Work: ...

    def abort(self) -> None: ...

    def name(self) -> str: ...


class ProcessGroupTransport:
    """A :class:`~collectives.transport.Transport` over a process group of two ranks or more.

    Args:
        group: Peers are its group ranks.
        device: Where the tensors are; picks the backend of a group that has several.
        batched: Post in batches; None: if the backend can.

    Raises:
        ContextError: The group cannot send tensors of that device.
    """

    def __init__(
        self, group: ProcessGroup, device: torch.device, *, batched: bool | None = None
    ) -> None:
        self.group, self.rank, self.size = group, group.rank(), group.size()
        self._groups = dist.distributed_c10d._world.pg_map  # those that exist
        self._device = device
        self._backend = _backend(group, device)
        if batched is None:
            batched = bool(getattr(self._backend, "supports_coalescing", device.type == "cuda"))
        self.tagged = not batched
        self._batch_group: ProcessGroup | None = None
        self._same_host: SameHost | None = None

    def open(self, timeout: float) -> None:
        """Make the group over which batches travel; without batches there is nothing to do.

        All ranks call this together, after the handshake and before the first ``post``.

        Args:
            timeout: Seconds that this, and later each batch, may take: NCCL keeps its own deadline.
        """
        if self.tagged or self._batch_group is not None:
            return
        limit = timedelta(seconds=timeout)
        self._batch_group = dist.new_group(
            dist.get_process_group_ranks(self.group),
            timeout=limit,
            backend=self._backend.name(),
            use_local_synchronization=self.size != dist.get_world_size(),
        )
        # NCCL connects in a group's first batch and waits for all ranks, even those without a
        # message in it. So the first is a ring of all.
        here, there = (torch.zeros(1, device=self._device) for _ in range(2))
        ring = (
            Message(there, (self.rank - 1) % self.size, 0, receive=True),
            Message(here, (self.rank + 1) % self.size, 0, receive=False),
        )
        for work in self.post(ring, "open"):
            work.wait(limit)

    def use_same_host(self, same_host: SameHost) -> None:
        """Bypass the group for messages to ranks of this host, from now on and on all ranks."""
        self._same_host = same_host

    def post(self, messages: Sequence[Message], description: object) -> Sequence[Work]:
        """Start all messages of one exchange; see :class:`~collectives.transport.Transport`."""
        del description
        if not self.tagged:
            return self._post_batches(messages)
        near: list[Work] = []
        if self._same_host is not None:
            near, messages = self._same_host.post(messages)
        send, receive = self._backend.send, self._backend.recv
        works = [
            (receive if arrives else send)([tensor], peer, tag)
            for tensor, peer, tag, arrives in messages
        ]
        if open_groups:
            works = [_GlooWork(work) for work in works]
        return near + works  # those of this host first: they only make progress while a rank waits

    def _post_batches(self, messages: Sequence[Message]) -> Sequence[Work]:
        group = self._batch_group
        assert group is not None, "open() comes first"
        works: list[Work] = []
        for batch in in_batches(messages, self.rank, self.size):
            # By global rank: `group_peer=` came with torch 2.6. The only place that needs them.
            operations = [
                dist.P2POp(
                    dist.irecv if message.receive else dist.isend,
                    message.tensor,
                    dist.get_global_rank(group, message.peer),
                    group,
                )
                for message in batch
            ]
            works += dist.batch_isend_irecv(operations)
        return works if self._device.type == "cpu" else [_StreamWork(work) for work in works]

    def alive(self) -> bool:
        """Return whether the group has not been destroyed."""
        return self.group in self._groups

    def abort(self) -> None:
        """Make every wait of this process in the group fail at once; from any thread."""
        if self._same_host is not None:
            self._same_host.abort()
        _abort(self._batch_group or self.group, self._device)


class _GlooWork:
    """A message over gloo. To wait for it also moves those that go past gloo, in any group."""

    def __init__(self, work: Work) -> None:
        self._work = work

    def wait(self, timeout: timedelta) -> object:
        if not waiting_connections():
            return self._work.wait(timeout)
        seconds = timeout.total_seconds() + 1  # gloo's own wait ends before that
        return call_with_timeout(
            lambda: self._work.wait(timeout), seconds, lambda: move_messages(0)
        )


class _StreamWork:
    """A batch on the backend's own stream, which the current stream waits for.

    With a timeout, NCCL's ``wait`` would block the host as well; its watchdog keeps the deadline.
    """

    def __init__(self, work: Work) -> None:
        self._work = cast("dist.Work", work)

    def wait(self, timeout: timedelta) -> object:
        del timeout
        return self._work.wait()


class StagedTransport(ProcessGroupTransport):
    """Sends copies in the memory of the host, for a device whose memory gloo cannot read.

    Args:
        group: A group over gloo.
        device: Where the tensors of its messages are.
    """

    def __init__(self, group: ProcessGroup, device: torch.device) -> None:
        super().__init__(group, torch.device("cpu"))
        if self.rank == 0 and self.size > 1:
            warnings.warn(
                f"tensors on {device} go through the memory of the host, since their process group"
                " is over gloo; where each rank has a GPU of its own, NCCL is faster",
                stacklevel=2,
            )

    def post(self, messages: Sequence[Message], description: object) -> Sequence[Work]:
        """Copy what is sent, and start the messages; the last work copies back what arrived."""
        copies = []
        for message in messages:
            x = message.tensor
            copy = torch.empty_like(x, device="cpu", pin_memory=not x.is_cpu)
            if not message.receive:
                copy.copy_(x)  # the host waits for the device here
            copies.append(message._replace(tensor=copy))
        return [*super().post(copies, description), _CopyBack(messages, copies)]


class _CopyBack:
    """Copies to the device, once all messages have moved. Keeps the memory of all until then."""

    def __init__(self, messages: Sequence[Message], copies: Sequence[Message]) -> None:
        self._messages, self._copies = messages, copies

    def wait(self, timeout: timedelta) -> None:
        del timeout
        for message, copy in zip(self._messages, self._copies, strict=True):
            if message.receive:
                message.tensor.copy_(copy.tensor, non_blocking=True)


def transport_for(group: ProcessGroup, device: torch.device) -> ProcessGroupTransport:
    """Return what moves tensors on a device between the ranks of a group."""
    staged = device.type != "cpu" and dist.get_backend(group) == "gloo"
    return (StagedTransport if staged else ProcessGroupTransport)(group, device)


def in_batches(
    messages: Sequence[Message], rank: int, size: int, most: int = 256
) -> list[list[Message]]:
    """Cut the messages of one exchange into batches: NCCL can hang in one of more than 256.

    A batch ends before the next one begins, so the cuts of all ranks must fit together. Therefore
    messages have one order on all ranks, by their number between their two ranks and by how far
    they travel, and each rank fills its batches in that order.

    Args:
        messages: Those of a pair of ranks in the same order on both.
        rank: The rank that posts them.
        size: Number of ranks.
        most: Messages in a batch, at least 128.
    """
    if len(messages) <= most:
        return [list(messages)] if messages else []
    counts: Counter[tuple[int, bool]] = Counter()
    rounds: defaultdict[tuple[int, int], list[Message]] = defaultdict(list)
    for message in messages:
        number = counts[message.peer, message.receive]
        counts[message.peer, message.receive] += 1
        distance = rank - message.peer if message.receive else message.peer - rank
        rounds[number // 64, distance % size].append(message)
    batches: list[list[Message]] = [[]]
    for place in sorted(rounds):
        if len(batches[-1]) + len(rounds[place]) > most:
            batches.append([])
        batches[-1] += rounds[place]
    return batches


# ---- failures ------------------------------------------------------------------------------------

_LOST = (
    "Connection closed by peer",
    "Connection reset by peer",
    "Application timeout caused pair closure",
    "Read error",
    "writev",
    "Broken pipe",
    "Pair is not connected",
)


def failure_kind(error: BaseException) -> Literal["timeout", "lost", "other"]:
    """Return what a transport's error means: torch raises a RuntimeError for everything."""
    text = str(error)
    if "Timed out waiting" in text or "wait timeout" in text.lower():
        return "timeout"
    return "lost" if any(part in text for part in _LOST) else "other"


def _backend(group: ProcessGroup, device: torch.device) -> _Backend:
    try:
        backend = group._get_backend(device)
    except RuntimeError:  # none for this kind of device
        backend = None
    if backend is None or (device.type != "cpu" and backend.name() == "gloo"):
        raise ContextError(
            f"process group: expected a backend for tensors on {device}, got"
            f" {dist.get_backend(group)} (rank {group.rank()} of {group.size()}); make the group"
            ' with init_process_group("cpu:gloo,cuda:nccl"), or exchange tensors on its devices'
        )
    return cast("_Backend", backend)


def abort_all_groups() -> None:
    """Make every wait of this process in a process group fail; from any thread."""
    for group in list(dist.distributed_c10d._world.pg_map):
        with suppress(ContextError, RuntimeError):
            _abort(group, torch.device("cpu"))


def _abort(group: ProcessGroup, device: torch.device) -> None:
    """Make every wait in a group fail.

    gloo's own ``abort()`` leaves threads in their waits. But a receive that times out closes all
    connections of the group, so one does, for a message that nobody sends.
    """
    backend = _backend(group, device)
    if backend.name() != "gloo":
        with suppress(Exception):
            backend.abort()
        return
    nothing = torch.empty(1, dtype=torch.uint8, device="cpu")
    for peer in range(group.size()):
        if peer == group.rank():
            continue
        try:
            work = backend.recv([nothing], peer, RESERVED_TAG)
        except RuntimeError:
            continue  # this connection is closed already
        with suppress(RuntimeError):
            work.wait(timedelta(milliseconds=1))
        return


# ---- the ranks of a group meet -------------------------------------------------------------------

# The default store, and our own connection to it.
_connection: list[tuple[weakref.ref[Store], Store]] = []


def store_of(group: ProcessGroup) -> PrefixStore:
    """Return a store for notes among the ranks of a group. It may block: call it in a thread.

    The connection is our own, since a wait of torch over a shared one would block it.

    The store can still hold what earlier processes wrote to it: those of a group of the same name
    that was destroyed, or of an attempt before ``torchrun --max-restarts`` started them anew. No
    variable tells attempts apart on all hosts. So before a note of another rank is believed, it
    must repeat something random that this rank wrote.
    """
    store = dist.distributed_c10d._get_default_store()
    if not _connection or _connection[0][0]() is not store:
        own = store.clone() if hasattr(store, "clone") else store
        _connection[:] = [(weakref.ref(store), own)]
    return PrefixStore(f"torch-collectives/{group.group_name}", _connection[0][1])


def meet_at_end(group: ProcessGroup, timeout: float) -> None:
    """Return when all ranks of the group have called this; Ctrl-C ends the wait.

    gloo's own barrier needs Python's lock some time after it has returned: where the interpreter
    ends meanwhile, the process is aborted.

    Args:
        group: The last use of it before it is destroyed.
        timeout: Seconds.

    Raises:
        RuntimeError: A rank has ended, or does not come in time.
    """
    if dist.get_backend(group) != "gloo":
        dist.barrier(group)
        return
    cpu, rank, size = torch.device("cpu"), group.rank(), group.size()
    backend, limit = _backend(group, cpu), timedelta(seconds=timeout)

    def hear_of_all() -> None:
        here, there = (torch.zeros(1, dtype=torch.uint8, device="cpu") for _ in range(2))
        for distance in (1 << number for number in range((size - 1).bit_length())):
            works = (
                backend.recv([there], (rank - distance) % size, _AT_END),
                backend.send([here], (rank + distance) % size, _AT_END),
            )
            for work in works:
                work.wait(limit)

    try:
        call_with_timeout(hear_of_all, timeout)
    except CallTimeoutError as error:
        raise RuntimeError(f"not all ranks came within {timeout:g} s") from error
    except RuntimeError:
        _abort(group, cpu)  # others may wait for this rank alone
        raise
