"""Carries accelerator tensors, using only public ``torch.distributed`` calls.

NCCL ignores tags, and a size mismatch is undefined behavior. The engine therefore compares
envelopes on the host before it posts anything here. Nothing in this module aborts a process group.
"""

from __future__ import annotations

import time
import weakref
from collections import Counter, defaultdict
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch
import torch.distributed as dist

from ..utils.torch_internals import process_groups
from . import Message, PayloadTransport, Work

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from torch import Tensor
    from torch.distributed import ProcessGroup

T = TypeVar("T")

MAX_BATCH_SIZE = 256  # NCCL can hang on larger batches.
_GROUP_DESCRIPTION = "torch-collectives"
_EXIT_TIMEOUT = 1.0  # Seconds that an exiting process waits for the payload of a failed exchange.

# torch 2.13 renamed these two functions and deprecated the old names.
_all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
_reduce_scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor


class DeviceTransport:
    """Point-to-point batches and native collectives. All ranks must construct it together.

    Args:
        group: The user's process group. The default group is duplicated, because DDP's all-reduces
            could otherwise interleave with our messages in a different order on each rank. Other
            groups are used directly, because ``new_group`` needs every rank of the job.
        device: The device of this rank.
        timeout: The timeout of the duplicated group in seconds, enforced by NCCL's watchdog.
    """

    def __init__(self, group: ProcessGroup, device: torch.device, timeout: float) -> None:
        self._rank, self._size, self._device = group.rank(), group.size(), device
        if group is dist.group.WORLD:
            group = _duplicate_default_group(timeout)
        self._group = weakref.ref(group)
        self._last_works: Sequence[_StreamWork] = ()
        # The first operation on an NCCL group must involve all of its ranks.
        dist.all_reduce(torch.zeros(1, device=device), group=group)

    def post(self, messages: Sequence[Message], label: object) -> Sequence[_StreamWork]:
        """Post the messages with ``batch_isend_irecv``."""
        del label
        works: list[_StreamWork] = []
        nonempty = [message for message in messages if message.tensor.numel()]
        for batch in split_into_batches(nonempty, self._rank, self._size):
            operations = [
                dist.P2POp(
                    dist.irecv if message.receive else dist.isend,
                    _as_bytes(message.tensor),
                    group=self._group(),
                    group_peer=message.peer,
                )
                for message in batch
            ]
            # batch_isend_irecv may hang unless the tensors are on the current device.
            with torch.accelerator.device_index(self._device.index):
                works += map(_StreamWork, dist.batch_isend_irecv(operations))
        return works

    def post_last(self, messages: Sequence[Message], label: object) -> Sequence[Work]:
        """Post the messages of a failed exchange, for which no stream of this rank will wait."""
        self._last_works = self.post(messages, label)
        return self._last_works

    def wait_for_last(self) -> None:
        """Give the messages of :meth:`post_last` time to complete before the process exits.

        This polls, because a wait could not be ended if the peer never posts its side.
        """
        deadline = time.monotonic() + _EXIT_TIMEOUT
        with suppress(RuntimeError):  # The device itself may have failed.
            for work in self._last_works:
                while not work.is_completed() and time.monotonic() < deadline:
                    time.sleep(0.005)

    def post_collective(self, name: str, source: Tensor, output: Tensor, root: int) -> list[Work]:
        """Post a native collective on contiguous tensors, without modifying ``source``.

        Args:
            name: One of the collectives in :class:`~collectives.engine.plan.Plan`.
            source: The input of this rank.
            output: The tensor that receives the result.
            root: The group rank of the root of ``broadcast`` and ``reduce``.
        """
        if not output.numel():
            return []
        options: dict[str, Any] = {"group": self._group(), "async_op": True}
        if name == "all_gather":
            work = _all_gather(_as_bytes(output), _as_bytes(source), **options)
        elif name == "all_to_all":
            work = dist.all_to_all_single(_as_bytes(output), _as_bytes(source), **options)
        elif name == "broadcast":
            work = dist.broadcast(_as_bytes(output.copy_(source)), group_src=root, **options)
        else:
            return _post_sum(name, source, output, root, options)
        return [_StreamWork(work)]


def _duplicate_default_group(timeout: float) -> ProcessGroup:
    """Create a new group of all ranks, and destroy the one that a failed communicator left behind.

    An NCCL communicator holds device memory, and it can only be destroyed safely at a point that
    all ranks reach, such as this one.
    """
    for group in list(process_groups()):
        if group.group_desc == _GROUP_DESCRIPTION:
            dist.destroy_process_group(group)
    group = dist.new_group(timeout=timedelta(seconds=timeout), group_desc=_GROUP_DESCRIPTION)
    return cast("ProcessGroup", group)


def _post_sum(
    name: str, source: Tensor, output: Tensor, root: int, options: dict[str, Any]
) -> list[Work]:
    if source.is_complex():
        source, output = torch.view_as_real(source), torch.view_as_real(output)
    total = output
    if output.dtype.itemsize < 4:  # NCCL rounds fp16/bf16 after each addition, and has no int16.
        dtype = torch.float32 if output.is_floating_point() else torch.int32
        total = torch.empty_like(output, dtype=dtype)
    if name == "reduce_scatter":
        work = _reduce_scatter(total.view(-1), source.to(total.dtype).view(-1), **options)
    elif name == "all_reduce":
        work = dist.all_reduce(total.copy_(source), **options)
    else:
        work = dist.reduce(total.copy_(source), group_dst=root, **options)
    return [_StreamWork(work)] if total is output else [_StreamWork(work), _Copy(output, total)]


class StagedTransport:
    """Stages accelerator tensors through host memory, for groups without a device backend."""

    def __init__(self, host: PayloadTransport) -> None:
        self._host = host

    def post(self, messages: Sequence[Message], label: object) -> Sequence[Work]:
        """Copy the send buffers to the host, which synchronizes the device, and post them."""
        staged, copies = [], []
        for message in messages:
            buffer = torch.empty_like(message.tensor, device="cpu", pin_memory=True)
            if message.receive:
                copies.append(_Copy(message.tensor, buffer))
            else:
                buffer.copy_(message.tensor)
            staged.append(message._replace(tensor=buffer))
        return [*self._host.post(staged, label), *copies]


def current_stream(device: torch.device) -> torch.Stream | None:
    """Return the current stream of an accelerator, or ``None`` for the CPU."""
    return None if device.type == "cpu" else torch.accelerator.current_stream(device)


def take_over_from(stream: torch.Stream, tensors: Iterable[Tensor]) -> None:
    """Let the current stream use the tensors of an exchange that ``stream`` has handled so far.

    The caching allocator knows only the stream that allocated a tensor, and would reuse its memory
    there while NCCL or the current stream still accesses it.
    """
    current = torch.accelerator.current_stream(stream.device)
    if current != stream:
        current.wait_stream(stream)  # It has written the results that need no message.
        for tensor in tensors:
            tensor.record_stream(current)


def bind_to_current_stream(function: Callable[[], T], device: torch.device) -> Callable[[], T]:
    """Return a version of ``function`` that any thread can run on this thread's current stream."""
    stream = torch.accelerator.current_stream(device)

    def run() -> T:
        torch.accelerator.set_stream(stream)  # This also selects the device.
        # A new thread has autograd enabled, and could not write to inference tensors.
        with torch.inference_mode():
            return function()

    return run


class _StreamWork:
    """Makes the current stream wait for an operation without blocking the host."""

    peer, in_background = None, True

    def __init__(self, work: Any) -> None:
        self._work = work

    def wait(self, deadline: float) -> None:
        del deadline  # Passing a timeout would make NCCL block the host.
        self._work.wait()

    def is_completed(self) -> bool:
        return bool(self._work.is_completed())


class _Copy:
    """A copy that runs after the preceding handles have been waited on."""

    peer, in_background = None, True

    def __init__(self, destination: Tensor, source: Tensor) -> None:
        self._destination, self._source = destination, source

    def wait(self, deadline: float) -> None:
        del deadline
        self._destination.copy_(self._source, non_blocking=True)


def _as_bytes(tensor: Tensor) -> Tensor:
    """View a contiguous tensor as uint8, since NCCL does not support every dtype."""
    return tensor.detach().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def split_into_batches(messages: Sequence[Message], rank: int, size: int) -> list[list[Message]]:
    """Split the messages of one exchange into batches of at most ``MAX_BATCH_SIZE``.

    A batch must complete before the next one starts, so inconsistent splits would deadlock. All
    ranks therefore fill their batches in one global order: by the index of a message within its
    pair of ranks, then by the ring distance from sender to receiver.
    """
    if len(messages) <= MAX_BATCH_SIZE:
        return [list(messages)] if messages else []
    counts: Counter[tuple[int, bool]] = Counter()
    rounds: defaultdict[tuple[int, int], list[Message]] = defaultdict(list)
    for message in messages:
        index = counts[message.peer, message.receive]
        counts[message.peer, message.receive] += 1
        distance = rank - message.peer if message.receive else message.peer - rank
        rounds[index // 64, distance % size].append(message)
    batches: list[list[Message]] = [[]]
    for key in sorted(rounds):
        if len(batches[-1]) + len(rounds[key]) > MAX_BATCH_SIZE:
            batches.append([])
        batches[-1] += rounds[key]
    return batches
