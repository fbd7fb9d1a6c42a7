"""Messages between ranks of one Linux host, bypassing gloo; five times as fast for small messages.

Each pair of ranks has a Unix socket. A short message travels in it, so the sender need not wait for
the receiver. Of a long one only the address does: the receiver copies the data out of the sender's
memory (``process_vm_readv``) and says so. There is no thread: whoever waits for one message also
moves those of all other peers. A rank that ends closes its sockets, so its peers know at once.
"""

from __future__ import annotations

import ctypes
import json
import math
import os
import secrets
import select
import socket
import struct
import sys
import time
import weakref
from collections import deque
from contextlib import ExitStack, suppress
from datetime import timedelta
from hashlib import sha256
from pathlib import Path
from threading import get_ident
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from ..utils.settings import same_host_enabled
from ..utils.timeouts import call_with_timeout

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from torch import Tensor
    from torch.distributed import Store  # type: ignore[attr-defined]  # not listed

    from . import Message, Work

    Frame = tuple[bytes | ctypes.Array[ctypes.c_char], ...]

SHORT = 64 << 10  # bytes up to which a message travels in the socket
_HEAD = struct.Struct("<IQQ")  # tag, size, address in the sender's memory
_IN_SOCKET = 0  # instead of an address: the data follow in the socket
_COPIED = 1  # likewise: the receiver has copied the data
_LOOKS = 20  # reads of the socket before a thread sleeps, which costs more than a short wait


class _Part(ctypes.Structure):
    _fields_ = [("address", ctypes.c_void_p), ("size", ctypes.c_size_t)]


if sys.platform == "linux":
    _libc, _parts = ctypes.CDLL(None, use_errno=True), ctypes.POINTER(_Part)
    _read = _libc.process_vm_readv
    _read.restype, _count = ctypes.c_ssize_t, ctypes.c_ulong
    _read.argtypes = [ctypes.c_int, _parts, _count, _parts, _count, _count]


def _copy_from(process: int, there: int, here: int, size: int) -> None:
    """Copy memory of another process to an address of this one.

    Raises:
        OSError: The system forbids it, or the process has ended.
    """
    while size > 0:
        copied = _read(process, _Part(here, size), 1, _Part(there, size), 1, 0)
        if copied <= 0:
            number = ctypes.get_errno()
            raise OSError(number, f"process_vm_readv: {os.strerror(number)}")
        here, there, size = here + copied, there + copied, size - copied


class _SocketWork:
    """One message on its way: a :class:`~collectives.transport.Work`."""

    __slots__ = ("address", "connection", "done", "host", "size", "tag", "tensor")

    def __init__(self, host: SameHost, connection: _Connection, tensor: Tensor, tag: int) -> None:
        self.host, self.connection, self.tag, self.done = host, connection, tag, False
        self.tensor = tensor  # so that its memory stays
        self.address, self.size = tensor.data_ptr(), tensor.nbytes

    def wait(self, timeout: timedelta) -> None:
        """Return when the data have been received; for a short message, when they have left."""
        for _ in range(_LOOKS):
            if self.done:
                return
            self.connection.read()
        end = time.monotonic() + timeout.total_seconds()
        self.host.thread = get_ident()
        while not self.done:
            if self.connection.failure:
                raise RuntimeError(self.connection.failure)
            left = end - time.monotonic()
            if left <= 0:
                raise RuntimeError(f"Timed out waiting for rank {self.connection.peer}")
            move_messages(left)


class _Early(NamedTuple):
    """A message that came before its receive was posted."""

    tag: int
    size: int
    address: int
    data: bytes


Tagged = TypeVar("Tagged", _SocketWork, _Early)
T = TypeVar("T")


class _Connection:
    """The connection to one rank, by a socket that does not block."""

    def __init__(self, peer: int, process: int, connection: socket.socket) -> None:
        self.peer, self.process, self.socket = peer, process, connection
        self.failure = ""  # why nothing moves any more
        self._arrived = ctypes.create_string_buffer(_HEAD.size + SHORT)
        self._data = ctypes.addressof(self._arrived) + _HEAD.size
        self._receives: list[_SocketWork] = []  # receives for which nothing has come
        self._early: list[_Early] = []
        self._sends: list[_SocketWork] = []  # long ones that the peer has not copied
        self.queue: deque[tuple[Frame, _SocketWork | None]] = deque()  # found no room in the socket

    @property
    def waiting(self) -> bool:
        """Whether this rank needs the peer to go on.

        Otherwise the socket is not read: a peer that only sends must not fill our memory.
        """
        return not self.failure and bool(self._receives or self._sends or self.queue)

    def send(self, host: SameHost, tensor: Tensor, tag: int) -> _SocketWork | None:
        """Send a message, or queue it if the socket is full. None: it has left already."""
        size = tensor.nbytes
        if size > SHORT:
            transfer = _SocketWork(host, self, tensor, tag)
            self._sends.append(transfer)
            self._put((_HEAD.pack(tag, size, transfer.address),), None)
            return transfer
        data = (ctypes.c_char * size).from_address(tensor.data_ptr() or 1)
        frame = _HEAD.pack(tag, size, _IN_SOCKET), data
        if not self.queue and self._push(frame, None):
            return None
        transfer = _SocketWork(host, self, tensor, tag)
        self.queue.append(((b"".join(frame),), transfer))
        return transfer

    def receive(self, host: SameHost, tensor: Tensor, tag: int) -> _SocketWork:
        """Ask for a message, which may be here already."""
        transfer = _SocketWork(host, self, tensor, tag)
        early = _take_first(self._early, tag) if self._early else None
        if early is None:
            self._receives.append(transfer)
        else:
            self._fill(transfer, early.size, early.address, early.data)
        return transfer

    def read(self) -> bool:
        """Take in one message if there is one; return whether another may follow."""
        try:
            came = self.socket.recv_into(self._arrived)
        except BlockingIOError:
            return False
        except ConnectionResetError:
            return True  # the peer ended without reading everything; what it sent is still here
        if not came:
            self.failure = self.failure or f"Connection closed by peer (rank {self.peer})"
            return False
        tag, size, address = _HEAD.unpack_from(self._arrived)
        if address == _COPIED:
            sent = _take_first(self._sends, tag)
            assert sent is not None, "the peer copied something that was not sent"
            sent.done = True
        elif (transfer := _take_first(self._receives, tag)) is not None:
            self._fill(transfer, size, address, self._data)
        else:
            data = ctypes.string_at(self._data, came - _HEAD.size)
            self._early.append(_Early(tag, size, address, data))
        return True

    def move(self) -> None:
        """Send and receive what can be without blocking."""
        while self.queue and self._push(*self.queue[0]):
            self.queue.popleft()
        while self.waiting and self.read():
            pass

    def _fill(self, transfer: _SocketWork, size: int, address: int, data: int | bytes) -> None:
        """Copy what came to where it belongs."""
        if size != transfer.size:
            self.failure = f"expected {transfer.size} bytes from rank {self.peer}, got {size}"
        elif address == _IN_SOCKET:
            ctypes.memmove(transfer.address, data, size)
            transfer.done = True
        else:
            try:
                _copy_from(self.process, address, transfer.address, size)
            except OSError as error:
                self.failure = f"Connection closed by peer (rank {self.peer}: {error})"
                return
            # Done when the peer can hear of it: this rank may not wait again for long.
            self._put((_HEAD.pack(transfer.tag, 0, _COPIED),), transfer)

    def _put(self, frame: Frame, transfer: _SocketWork | None) -> None:
        """Send a frame, now or later; then the transfer is done."""
        if self.queue or not self._push(frame, transfer):
            self.queue.append(((b"".join(frame),), transfer))

    def _push(self, frame: Frame, transfer: _SocketWork | None) -> bool:
        try:
            self.socket.sendmsg(frame, (), socket.MSG_NOSIGNAL)
        except BlockingIOError:
            return False
        except OSError as error:
            self.failure = self.failure or f"Connection closed by peer (rank {self.peer}: {error})"
            return False
        if transfer is not None:
            transfer.done = True
        return True


def _take_first(messages: list[Tagged], tag: int) -> Tagged | None:
    """Remove the first message with a tag and return it."""
    for index, message in enumerate(messages):
        if message.tag == tag:
            return messages.pop(index)
    return None


class SameHost:
    """The connections of this rank to others of its host, in one group. Not thread-safe."""

    def __init__(self) -> None:
        self.connections: dict[int, _Connection] = {}  # by rank in the group
        self.thread = 0  # the one that exchanged last: its waits move the messages of this group
        weakref.finalize(self, _close, self.connections).atexit = False
        open_groups[id(self)] = self

    def post(self, messages: Sequence[Message]) -> tuple[list[Work], list[Message]]:
        """Start the messages to and from ranks of this host.

        Returns:
            Works to wait for, and the messages that are for other hosts.
        """
        self.thread = get_ident()
        works: list[Work] = []
        others = []
        for message in messages:
            tensor, peer, tag, receive = message
            connection = self.connections.get(peer)
            if connection is None:
                others.append(message)
                continue
            work = (connection.receive if receive else connection.send)(self, tensor, tag)
            if work is not None and not work.done:
                works.append(work)
        return works, others

    def abort(self) -> None:
        """Make every wait fail at once, here and on the peers; from any thread."""
        for connection in self.connections.values():
            with suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RDWR)


open_groups: weakref.WeakValueDictionary[int, SameHost] = weakref.WeakValueDictionary()


def waiting_connections() -> list[_Connection]:
    """Return the connections, of all groups, that a wait in this thread has to look after."""
    thread = get_ident()
    return [
        connection
        for reference in open_groups.valuerefs()  # a list: other threads may add groups meanwhile
        if (host := reference()) is not None and host.thread == thread
        for connection in host.connections.values()
        if connection.waiting
    ]


def move_messages(seconds: float) -> None:
    """Wait until messages of this thread can move, in any group, and move them."""
    connections, poll = {c.socket.fileno(): c for c in waiting_connections()}, select.poll()
    for descriptor, connection in connections.items():
        poll.register(descriptor, select.POLLIN | (select.POLLOUT if connection.queue else 0))
    for descriptor, _ in poll.poll(math.ceil(min(1000 * seconds, 1e6))):
        connections[descriptor].move()


def _close(connections: dict[int, _Connection]) -> None:
    for connection in connections.values():
        connection.socket.close()


def _close_inherited() -> None:
    """Close the parent's connections in a forked child: its peers must see the parent end."""
    for host in list(open_groups.values()):
        _close(host.connections)
    open_groups.clear()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_close_inherited)


# ---- the ranks of a host meet --------------------------------------------------------------------


def host_identity() -> str:
    """Return what ranks have in common that may :func:`connect`; "" if this rank may not.

    That is the kernel, the user, and the namespaces of sockets, users and processes.
    """
    if sys.platform != "linux" or not same_host_enabled():
        return ""
    try:
        kernel = Path("/proc/sys/kernel/random/boot_id").read_text()
        spaces = [Path(f"/proc/self/ns/{kind}").stat().st_ino for kind in ("net", "user", "pid")]
    except OSError:
        return ""
    return sha256(repr((kernel, spaces, os.geteuid())).encode()).hexdigest()[:16]


def connect(store: Store, rank: int, peers: Collection[int], timeout: float) -> SameHost:
    """Connect the ranks of one host, which all call this.

    Args:
        store: Shared by them, with nothing in it.
        rank: The rank of this process in the group.
        peers: All ranks of the group with the same :func:`host_identity`.
        timeout: Seconds for all of them to come.

    Returns:
        The connections. There are none, on any of these ranks, if one of them may not read the
        memory of another or can open no more files: then gloo carries these messages too.

    Raises:
        RuntimeError: A rank does not come in time, or the store is gone.
        CallTimeoutError: The store does not answer.
    """
    with ExitStack() as stack:
        meeting = _Meeting(store, rank, sorted({rank, *peers}), time.monotonic() + timeout)
        try:
            cards = meeting.agree("card", lambda: meeting.listen(stack))
            meeting.agree("visit", lambda: meeting.visit(cards))
            meeting.agree("admission", meeting.admit)
        except ConnectionRefusedError:
            return SameHost()
    return meeting.host


class _Meeting:
    """What one rank does to connect to the others of its host."""

    def __init__(self, store: Store, rank: int, ranks: list[int], end: float) -> None:
        self._store, self._rank, self._ranks, self._end = store, rank, ranks, end
        self._name = f"torch-collectives/{secrets.token_hex(16)}"
        self._proof = ctypes.create_string_buffer(self._name.encode())  # for the others to read
        self._processes: dict[int, int] = {}
        self.host = SameHost()

    def agree(self, name: str, step: Callable[[], T]) -> list[T]:
        """Take a step, and return what it gave on each rank.

        Raises:
            ConnectionRefusedError: It failed on one of them.
        """
        try:
            answer = json.dumps([step()])
        except (OSError, ValueError):
            answer = "[]"
        keys = [f"{name}/{rank}" for rank in self._ranks]
        left = max(0.001, self._end - time.monotonic())

        def tell() -> list[bytes]:
            self._store.set(f"{name}/{self._rank}", answer)
            self._store.wait(keys, timedelta(seconds=left))
            return self._store.multi_get(keys)

        answers = [json.loads(said) for said in call_with_timeout(tell, left + 1)]
        if not all(answers):
            raise ConnectionRefusedError
        return [said[0] for said in answers]

    def listen(self, stack: ExitStack) -> tuple[str, int, int]:
        """Open a socket for the others; return its name, our process, and where that name lies."""
        with suppress(OSError):  # no such file: the system has no Yama
            if Path("/proc/sys/kernel/yama/ptrace_scope").read_text().strip() == "1":
                # Let others read our memory: PR_SET_PTRACER, PR_SET_PTRACER_ANY.
                _libc.prctl(0x59616D61, ctypes.c_ulong(-1), 0, 0, 0)
        self._listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self._listener.settimeout(0)
        self._listener.bind(f"\0{self._name}")
        self._listener.listen(len(self._ranks))
        return self._name, os.getpid(), ctypes.addressof(self._proof)

    def visit(self, cards: list[tuple[str, int, int]]) -> None:
        """Read a little of every other rank's memory, and connect to those with lower numbers."""
        for rank, (name, process, address) in zip(self._ranks, cards, strict=True):
            self._processes[rank] = process
            seen = ctypes.create_string_buffer(len(name))
            _copy_from(process, address, ctypes.addressof(seen), len(name))
            if seen.raw != name.encode():
                raise OSError(f"process {process} is not rank {rank}")
            if rank < self._rank:
                connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                self._add(rank, connection)
                connection.connect(f"\0{name}")
                connection.send(str(self._rank).encode())

    def admit(self) -> None:
        """Take in the ranks with higher numbers: all of them have connected."""
        while len(self.host.connections) < len(self._ranks) - 1:
            connection, _ = self._listener.accept()
            self._add(int(connection.recv(16)), connection)

    def _add(self, rank: int, connection: socket.socket) -> None:
        connection.settimeout(0)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)  # if it may have that
        self.host.connections[rank] = _Connection(rank, self._processes[rank], connection)
