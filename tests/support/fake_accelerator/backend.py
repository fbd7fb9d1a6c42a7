"""The backend "fakeccl". It follows NCCL's rules, and exits where NCCL would hang or corrupt data.

A message is a file named after its sender, its receiver and its sequence number between the two.
A send completes only when the receiver has deleted the file. One thread per process group executes
the group's operations in order.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from queue import Queue
from types import ModuleType
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor

from .device import DEVICE_TYPE, Stream, poison, read, write

BACKEND = "fakeccl"
DIRECTORY_VARIABLE = "FAKECCL_DIRECTORY"  # All ranks of a job exchange their messages here.
VIOLATION_EXIT_CODE = 70

_NCCL_DTYPES = (
    *(torch.bool, torch.int8, torch.uint8, torch.int32, torch.int64),
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64),
    *(torch.float8_e5m2, torch.float8_e4m3fn, torch.float8_e5m2fnuz, torch.float8_e4m3fnuz),
)
_REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MAX": torch.maximum,
    "MIN": torch.minimum,
}

# Computes the contents of an operation's outputs from the messages that it received.
Combine = Callable[[list[bytes]], list[bytes]]


def _violation(text: str) -> NoReturn:
    """Terminate the process, so that the code under test cannot catch the error."""
    print(f"fakeccl violation: {text}", file=sys.stderr, flush=True)
    os._exit(VIOLATION_EXIT_CODE)


class Work:
    """A batch of point-to-point messages or a collective.

    Args:
        stream: The stream that ``wait`` blocks.
        kind: A description of the operation, which must be equal on both ends of each message.
        sends: The peer and the tensor of each outgoing message.
        receives: The peer and the size in bytes of each incoming message.
        outputs: The tensors that the operation writes. They hold NaN until it has been waited for.
        combine: Computes the contents of ``outputs``.
    """

    def __init__(
        self,
        stream: Stream,
        kind: str,
        sends: Sequence[tuple[int, Tensor]],
        receives: Sequence[tuple[int, int]],
        outputs: Sequence[Tensor],
        combine: Combine,
    ) -> None:
        self.kind, self.receives = kind, receives
        self.sends = [(peer, read(x)) for peer, x in sends]
        self._stream, self._outputs, self._combine = stream, outputs, combine
        self._results: list[bytes] = []
        self._done = threading.Event()
        for x in outputs:
            poison(x)
        self._inputs = [(x, read(x)) for _, x in sends]

    def complete(self, received: list[bytes] | None) -> None:
        """Store the results. ``received`` is None after an abort, which leaves NaN outputs."""
        if received is not None:
            self._results = self._combine(received)
        self._done.set()

    def is_completed(self) -> bool:
        return self._done.is_set()

    def wait(self, timeout: float) -> None:
        """Block the stream. As in NCCL, only a barrier or a nonzero timeout blocks the host."""
        self._stream.wait_for(self)
        if timeout and not self._done.wait(timeout):
            raise dist.DistBackendError(f"fakeccl: {self.kind} timed out")
        if timeout or self.kind == "barrier":
            self._stream.before_kernel("blocking wait")

    def deliver(self) -> None:
        """Wait for completion, write the outputs, and release all tensors."""
        self._done.wait()
        if any(read(x) != data for x, data in self._inputs):
            _violation(f"data race: an input of {self.kind} was modified before wait()")
        for x, data in zip(self._outputs, self._results, strict=False):
            write(x, data)
        self.sends, self._inputs, self._outputs, self._results = [], [], [], []


class Communicator:
    """One rank's end of a process group. native.cpp calls the public methods."""

    def __init__(self, stream: Stream, rank: int, size: int, timeout: float, path: Path) -> None:
        self._stream, self._timeout, self._path = stream, timeout, path
        self._rank, self._size = rank, size
        self._here = f"(rank {rank} of {size} in group {path.name})"
        self._device: torch.device | None = None  # Set on connecting.
        self._aborted = False
        self._batch: dict[str, list[tuple[int, Tensor]]] | None = None
        self._sequence_numbers: Counter[tuple[str, str]] = Counter()
        self._queue: Queue[Work | None] = Queue()
        path.mkdir(exist_ok=True)
        threading.Thread(target=self._execute_queue, name=BACKEND, daemon=True).start()

    # ---- Lifetime ----

    def connect_eagerly(self, device: torch.device) -> None:
        """Connect now. If the default group has a ``device_id``, split this group from it."""
        world = dist.group.WORLD
        if world is not None and world.bound_device_id is not None:
            parent: Any = world._get_backend(device)
            parent.perform_nocolor_split(device)
        self._connect(device)

    def split(self) -> None:
        self._rendezvous("ncclCommSplit")

    def abort(self) -> None:
        self._aborted = True

    def shutdown(self) -> None:
        self._queue.join()
        self._queue.put(None)

    # ---- Point-to-point messages ----

    def start_batch(self) -> None:
        self._batch = {"send": [], "recv": []}

    def send(self, x: Tensor, peer: int) -> None:
        self._add_to_batch("send", x, peer)

    def recv(self, x: Tensor, peer: int) -> None:
        self._add_to_batch("recv", x, peer)

    def end_batch(self) -> Work:
        batch, self._batch = self._batch, None
        assert batch is not None
        sizes = [(peer, x.nbytes) for peer, x in batch["recv"]]
        return self._post("batch", batch["send"], sizes, [x for _, x in batch["recv"]], list)

    def _add_to_batch(self, direction: str, x: Tensor, peer: int) -> None:
        if self._batch is None:
            raise NotImplementedError("fakeccl: send and recv must be part of batch_isend_irecv")
        self._batch[direction].append((peer, x))

    # ---- Collectives ----

    def barrier(self) -> Work:
        x = torch.empty(1, device=self._device or DEVICE_TYPE)
        return self._collective("barrier", [x] * self._size, [], list)

    def broadcast(self, x: Tensor, root: int) -> Work:
        kind, outputs = f"broadcast from {root}", [] if root == self._rank else [x]
        return self._collective(kind, [x] * self._size, outputs, lambda parts: [parts[root]])

    def all_reduce(self, x: Tensor, op: dist.ReduceOp.RedOpType) -> Work:
        return self._reduction("all_reduce", op.name, [x] * self._size, [x])

    def reduce(self, x: Tensor, op: dist.ReduceOp.RedOpType, root: int) -> Work:
        outputs = [x] if root == self._rank else []
        return self._reduction(f"reduce to {root}", op.name, [x] * self._size, outputs)

    def reduce_scatter_single(self, out: Tensor, x: Tensor, op: dist.ReduceOp.RedOpType) -> Work:
        self._check_shard(shard=out, whole=x)
        return self._reduction("reduce_scatter", op.name, self._split(x.view(-1), []), [out])

    def all_gather(self, x: Tensor, outputs: list[Tensor]) -> Work:
        return self._collective("all_gather", [x] * self._size, outputs, list)

    def all_gather_single(self, out: Tensor, x: Tensor) -> Work:
        self._check_shard(shard=x, whole=out)
        return self.all_gather(x, self._split(out.view(-1), []))

    def all_to_all_single(
        self, out: Tensor, x: Tensor, out_splits: list[int], splits: list[int]
    ) -> Work:
        sends, outputs = list(enumerate(self._split(x, splits))), self._split(out, out_splits)
        sizes = [(peer, part.nbytes) for peer, part in enumerate(outputs)]
        return self._post("all_to_all", sends, sizes, outputs, list)

    def _check_shard(self, shard: Tensor, whole: Tensor) -> None:
        _check_tensor(whole)
        if shard.dtype != whole.dtype:
            raise TypeError("fakeccl: input and output must have the same dtype")
        if shard.numel() * self._size != whole.numel():
            raise ValueError("fakeccl: input and output sizes must differ by the group size")

    def _split(self, x: Tensor, sizes: list[int]) -> list[Tensor]:
        """Split dimension 0 into one view per rank, evenly if ``sizes`` is empty."""
        _check_tensor(x)
        return list(x.split(sizes or [len(x) // self._size] * self._size))

    def _reduction(self, kind: str, op: str, inputs: list[Tensor], outputs: list[Tensor]) -> Work:
        dtype = inputs[0].dtype

        def combine(parts: list[bytes]) -> list[bytes]:
            if not parts[0]:
                return [b""]
            terms = [torch.frombuffer(bytearray(part), dtype=dtype) for part in parts]
            if op == "AVG":
                terms = [(term / len(terms)).to(dtype) for term in terms]
            # Like NCCL's ring algorithm, round to the tensor's dtype after every hop.
            return [read(functools.reduce(_REDUCTIONS[op], terms))]

        return self._collective(f"{kind} {op} {dtype}", inputs, outputs, combine)

    def _collective(
        self, kind: str, inputs: list[Tensor], outputs: list[Tensor], combine: Combine
    ) -> Work:
        """Send ``inputs[r]`` to each rank r, and receive a message of the same size from it."""
        sizes = [(peer, x.nbytes) for peer, x in enumerate(inputs)]
        return self._post(kind, list(enumerate(inputs)), sizes, outputs, combine)

    # ---- Execution ----

    def _post(
        self,
        kind: str,
        sends: list[tuple[int, Tensor]],
        receives: list[tuple[int, int]],
        outputs: list[Tensor],
        combine: Combine,
    ) -> Work:
        if self._aborted:
            raise dist.DistBackendError(f"fakeccl: the communicator was aborted {self._here}")
        for x in [*(x for _, x in sends), *outputs]:
            _check_tensor(x)
            self._connect(x.device)
        self._stream.before_kernel()
        work = Work(self._stream, kind, sends, receives, outputs, combine)
        self._queue.put(work)
        return work

    def _connect(self, device: torch.device) -> None:
        """Bind the communicator to a device. The first call blocks until all ranks make it."""
        if self._device is None:
            try:
                (self._path / str(device)).touch(exist_ok=False)
            except FileExistsError:
                _violation(f"duplicate device: another rank also uses {device} {self._here}")
            self._rendezvous("ncclCommInitRank")
            self._device = device
        if device != self._device:
            raise ValueError(f"fakeccl: the group is bound to {self._device}, got {device}")

    def _rendezvous(self, call: str) -> None:
        files = [self._next_file("call", f"{call} on rank {rank}") for rank in range(self._size)]
        files[self._rank].touch()
        self._poll(lambda: [file for file in files if not file.exists()])

    def _next_file(self, role: str, name: str) -> Path:
        self._sequence_numbers[role, name] += 1
        return self._path / f"{name} #{self._sequence_numbers[role, name]}"

    def _poll(self, outstanding: Callable[[], list[Path]]) -> None:
        """Wait until nothing is outstanding. At the timeout, exit as NCCL's watchdog does."""
        start = time.monotonic()
        while not self._aborted and (files := outstanding()):
            elapsed = time.monotonic() - start
            if elapsed > self._timeout:
                names = [file.name for file in files[:4]]
                _violation(f"hang: waited {self._timeout:g} s for {names} {self._here}")
            time.sleep(min(0.0005 + elapsed / 4, 0.02))

    def _execute_queue(self) -> None:
        while work := self._queue.get():
            try:
                work.complete(None if self._aborted else self._transfer(work))
            except Exception as error:  # noqa: BLE001 - a dead thread would look like a hang
                _violation(f"{error!r} {self._here}")
            del work
            self._queue.task_done()

    def _transfer(self, work: Work) -> list[bytes] | None:
        """Transfer the messages of one operation concurrently. Return None after an abort."""
        sent = []
        for peer, data in work.sends:
            sent.append(self._next_file("send", f"{self._rank} to {peer}"))
            draft = sent[-1].with_suffix(".draft")
            draft.write_bytes(work.kind.encode() + b"\n" + data)
            draft.rename(sent[-1])
        sizes = {self._next_file("recv", f"{peer} to {self._rank}"): n for peer, n in work.receives}
        received: dict[Path, bytes] = {}

        def receive_available() -> list[Path]:
            for file in filter(Path.exists, sizes.keys() - received):
                kind, received[file] = file.read_bytes().split(b"\n", 1)
                found, expected = (kind.decode(), len(received[file])), (work.kind, sizes[file])
                if found != expected:
                    _violation(f"mismatch: {file.name} is {found}, not {expected} {self._here}")
                file.unlink()
            return [*(sizes.keys() - received), *filter(Path.exists, sent)]

        self._poll(receive_available)
        return [received[file] for file in sizes] if len(received) == len(sizes) else None


def _check_tensor(x: Tensor) -> None:
    if x.device.type != DEVICE_TYPE or not x.is_contiguous():
        raise ValueError("fakeccl: tensors must be contiguous and on the device")
    if x.dtype not in _NCCL_DTYPES:
        raise TypeError(f"fakeccl: NCCL does not support {x.dtype}")


def register_backend(native: ModuleType, stream: Stream) -> None:
    """Make "fakeccl" the default backend of the fake device."""
    uses: Counter[str] = Counter()  # torch reuses group names after destroy_process_group().

    def create(options: Any, _: object) -> object:
        name, rank, size = options.group_id, options.group_rank, options.group_size
        uses[name] += 1
        path = Path(os.environ[DIRECTORY_VARIABLE], f"{name}-{uses[name]}")
        communicator = Communicator(stream, rank, size, options.timeout.total_seconds(), path)
        return native.Backend(rank, size, communicator)

    dist.Backend.register_backend(BACKEND, create, extended_api=True, devices=[DEVICE_TYPE])
    dist.Backend.backend_capability["gloo"].append(DEVICE_TYPE)  # gloo also lists "cuda".
