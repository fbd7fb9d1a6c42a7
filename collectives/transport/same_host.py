"""A fast path that bypasses gloo between ranks on the same Linux host.

Each pair of ranks shares a Unix socket, which buffers their envelopes. For a payload, only the
address is sent; the receiver copies the data with ``process_vm_readv`` and acknowledges it. Where
the kernel forbids that call (Yama, seccomp), payloads use gloo. There is no progress thread, so
an exchange completes its payloads while it posts them.
"""

from __future__ import annotations

import ctypes
import errno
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
from typing import TYPE_CHECKING, TypeVar

from ..utils.settings import same_host_enabled
from . import ConnectionLostError, TransportTimeoutError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from torch import Tensor
    from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

    from . import Message, Work

    Frame = Sequence[bytes | memoryview]

T = TypeVar("T")

# The first byte of a frame says what it is.
_FRAGMENT, _ENVELOPE, _PAYLOAD, _ACKNOWLEDGMENT = b"F", b"E", b"P", b"A"
# For a larger frame, Linux needs contiguous memory, which a long-running host may not have.
_MAX_FRAME_BYTES = 66 << 10
_LOCATION = struct.Struct("<QQ")  # the address and size of a payload in the sender's memory
_CREDENTIALS = struct.Struct("iII")  # pid, uid, gid
# The number of socket reads before falling back to poll(), which costs more than a short spin.
_SPIN_COUNT = 20


class _IoVec(ctypes.Structure):
    _fields_ = [("address", ctypes.c_void_p), ("size", ctypes.c_size_t)]


if sys.platform == "linux":
    _process_vm_readv = ctypes.CDLL(None, use_errno=True).process_vm_readv
    _process_vm_readv.restype = ctypes.c_ssize_t
    _iovec_array = (ctypes.POINTER(_IoVec), ctypes.c_ulong)
    _process_vm_readv.argtypes = [ctypes.c_int, *_iovec_array, *_iovec_array, ctypes.c_ulong]


def _read_remote(pid: int, remote: int, local: int, size: int) -> None:
    """Copy ``size`` bytes from address ``remote`` in process ``pid`` to address ``local``.

    Raises:
        OSError: Permission was denied, or the process has exited.
    """
    while size > 0:
        copied = _process_vm_readv(pid, _IoVec(local, size), 1, _IoVec(remote, size), 1, 0)
        if copied <= 0:
            code = ctypes.get_errno()
            raise OSError(code, f"process_vm_readv: {os.strerror(code)}")
        local, remote, size = local + copied, remote + copied, size - copied


class _SocketWork:
    """The :class:`~collectives.transport.Work` of one message."""

    __slots__ = ("connection", "done", "host", "peer", "tensor")
    in_background = False

    def __init__(self, host: SameHost, connection: _Connection, tensor: Tensor) -> None:
        self.host, self.connection, self.peer, self.done = host, connection, connection.peer, False
        self.tensor = tensor  # This reference keeps the memory alive.

    def wait(self, deadline: float) -> None:
        """Wait until the data has been copied and acknowledged."""
        self.host.wait_until(lambda: self.done, self.connection, deadline)


class _Connection:
    """A non-blocking socket to one peer, with its pending operations, all matched by order."""

    def __init__(self, peer: int, pid: int, sock: socket.socket) -> None:
        self.peer, self.pid, self.socket = peer, pid, sock
        self.closed = self.expects_envelope = False
        self.envelopes: deque[bytes] = deque()
        # Outgoing frames that did not fit in the socket buffer, and the works that they complete.
        self.backlog: deque[tuple[Frame, _SocketWork | None]] = deque()
        self._buffer = memoryview(bytearray(1 + _MAX_FRAME_BYTES))
        self._fragments: list[bytes] = []  # The beginning of an envelope that needs several frames.
        self._receives: deque[_SocketWork] = deque()
        self._locations: deque[tuple[int, int]] = deque()
        self._unacknowledged: deque[_SocketWork] = deque()

    @property
    def active(self) -> bool:
        """Whether an operation is pending."""
        pending = self.expects_envelope or self._receives or self._unacknowledged or self.backlog
        return bool(pending) and not self.closed

    def send(self, work: _SocketWork) -> None:
        """Offer a tensor to the peer."""
        self._unacknowledged.append(work)
        self.write((_PAYLOAD, _LOCATION.pack(work.tensor.data_ptr(), work.tensor.nbytes)))

    def receive(self, work: _SocketWork) -> None:
        """Post a receive, which completes immediately if the peer has made its offer."""
        self._receives.append(work)
        self._deliver()

    def read(self) -> bool:
        """Process one incoming frame, if any, and return whether another may follow."""
        try:
            length = self.socket.recv_into(self._buffer)
        except BlockingIOError:
            return False
        except ConnectionResetError:
            return True  # The peer exited with unread data, but its own frames are still readable.
        if not length:
            self.closed = True
            return False
        kind, content = self._buffer[:1], self._buffer[1:length]
        if kind == _ENVELOPE:
            self.envelopes.append(b"".join([*self._fragments, content]))
            self._fragments.clear()
        elif kind == _FRAGMENT:
            self._fragments.append(bytes(content))
        elif kind == _PAYLOAD:
            self._locations.append(_LOCATION.unpack(content))
            self._deliver()
        else:
            self._unacknowledged.popleft().done = True
        return True

    def write(self, frame: Frame, work: _SocketWork | None = None) -> None:
        """Send a frame now or, if the socket is full, later. That completes ``work``."""
        if self.backlog or not self._try_write(frame, work):
            self.backlog.append(((b"".join(frame),), work))

    def progress(self) -> None:
        """Send and receive as much as possible without blocking."""
        while self.backlog and self._try_write(*self.backlog[0]):
            self.backlog.popleft()
        while self.active and self.read():
            pass

    def _deliver(self) -> None:
        """Copy the next payload, if it has been both offered and asked for."""
        if not (self._receives and self._locations):
            return
        work, (address, size) = self._receives.popleft(), self._locations.popleft()
        if size != work.tensor.nbytes:
            raise RuntimeError(
                f"expected {work.tensor.nbytes} bytes from rank {self.peer}, got {size}"
            )
        try:
            _read_remote(self.pid, address, work.tensor.data_ptr(), size)
        except OSError as error:
            if error.errno not in (errno.ESRCH, errno.EFAULT):  # The sender or its tensor is gone.
                raise
            self.closed = True
            return
        # The receive completes only once the acknowledgment, which the sender needs, is written.
        self.write((_ACKNOWLEDGMENT,), work)

    def _try_write(self, frame: Frame, work: _SocketWork | None) -> bool:
        try:
            self.socket.sendmsg(frame, (), socket.MSG_NOSIGNAL)
        except BlockingIOError:
            return False
        except ConnectionError:
            self.closed = True
            return False
        if work is not None:
            work.done = True
        return True


class SameHost:
    """The connections to the other ranks of one group on this host. Not thread-safe.

    Args:
        connections: The connections, keyed by group rank.
        remote_reads: Whether the ranks may read each other's memory.
    """

    def __init__(self, connections: dict[int, _Connection], *, remote_reads: bool) -> None:
        self.connections, self._remote_reads = connections, remote_reads
        # The finalizer must not hold the connections, whose pending works refer to this object.
        weakref.finalize(self, _close, _sockets(connections)).atexit = False
        _instances.add(self)

    def send_envelope(self, peer: int, parts: Frame) -> None:
        """Send the concatenation of ``parts``."""
        connection, data = self.connections[peer], memoryview(b"".join(parts))
        while len(data) > _MAX_FRAME_BYTES:
            connection.write((_FRAGMENT, data[:_MAX_FRAME_BYTES]))
            data = data[_MAX_FRAME_BYTES:]
        connection.write((_ENVELOPE, data))

    def receive_envelope(self, peer: int, deadline: float) -> bytes:
        """Return the next envelope from ``peer``, once the one to that peer has been written."""
        connection = self.connections[peer]
        connection.expects_envelope = True
        self.wait_until(
            lambda: bool(connection.envelopes) and not connection.backlog, connection, deadline
        )
        connection.expects_envelope = False
        return connection.envelopes.popleft()

    def post(self, messages: Sequence[Message]) -> tuple[list[Work], list[Message]]:
        """Post the same-host messages. Return their handles and the messages left for gloo."""
        works: list[Work] = []
        remaining = []
        for message in messages:
            connection = self.connections.get(message.peer)
            if connection is None or not self._remote_reads:
                remaining.append(message)
                continue
            work = _SocketWork(self, connection, message.tensor)
            (connection.receive if message.receive else connection.send)(work)
            works.append(work)
        return works, remaining

    def wait_until(
        self, is_done: Callable[[], bool], connection: _Connection, deadline: float
    ) -> None:
        """Advance all connections until an operation on ``connection`` is done."""
        for _ in range(_SPIN_COUNT):
            if is_done():
                return
            connection.read()
        while not is_done():
            if connection.closed:
                raise ConnectionLostError(connection.peer)
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                raise TransportTimeoutError
            self._progress(remaining)

    def _progress(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for any active connection to be ready, and advance it."""
        active = {c.socket.fileno(): c for c in self.connections.values() if c.active}
        poll = select.poll()
        for descriptor, connection in active.items():
            poll.register(descriptor, select.POLLIN | (select.POLLOUT if connection.backlog else 0))
        for descriptor, _ in poll.poll(math.ceil(min(1000 * timeout, 1e6))):
            active[descriptor].progress()

    def abort(self) -> None:
        """Fail the pending waits on both ends. This may be called from any thread."""
        for connection in self.connections.values():
            with suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RDWR)


_instances: weakref.WeakSet[SameHost] = weakref.WeakSet()


def _sockets(connections: dict[int, _Connection]) -> list[socket.socket]:
    return [connection.socket for connection in connections.values()]


def _close(sockets: list[socket.socket]) -> None:
    for sock in sockets:
        sock.close()


def _close_inherited() -> None:
    """Close the sockets in a forked child, so that peers notice when the parent exits."""
    for host in list(_instances):
        _close(_sockets(host.connections))
    _instances.clear()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_close_inherited)


# ---- connection setup ----------------------------------------------------------------------------


def host_identity() -> str:
    """Return an ID shared by ranks that can :func:`connect`, or "" if this path is unavailable.

    The ID covers the running kernel, the user, and the network, user and PID namespaces.
    """
    if sys.platform != "linux" or not same_host_enabled():
        return ""
    try:
        kernel = Path("/proc/sys/kernel/random/boot_id").read_text()
        spaces = [Path(f"/proc/self/ns/{kind}").stat().st_ino for kind in ("net", "user", "pid")]
    except OSError:
        return ""
    return sha256(repr((kernel, spaces, os.geteuid())).encode()).hexdigest()[:16]


def connect(store: Store, rank: int, ranks: Collection[int], timeout: float) -> SameHost | None:
    """Connect the ranks on one host. All of them must call this.

    Args:
        store: An empty store shared by these ranks.
        rank: The group rank of this process.
        ranks: All group ranks with the same :func:`host_identity`, including this one.
        timeout: The timeout of each step in seconds.

    Returns:
        The connections, or ``None`` on all ranks if any of them failed to open a socket.

    Raises:
        RuntimeError: A rank timed out, or the store is unreachable.
    """
    connector = _Connector(store, rank, sorted(ranks), timeout)
    with ExitStack() as stack:
        try:
            endpoints = connector.all_gather("listen", lambda: connector.listen(stack))
            readable = connector.all_gather("connect", lambda: connector.connect(endpoints))
            connector.all_gather("accept", connector.accept)
        except ConnectionRefusedError:
            _close(_sockets(connector.connections))
            return None
    return SameHost(connector.connections, remote_reads=all(readable))


class _Connector:
    """One rank's side of the connection setup."""

    def __init__(self, store: Store, rank: int, ranks: list[int], timeout: float) -> None:
        self._store, self._rank, self._ranks, self._timeout = store, rank, ranks, timeout
        self._name = f"torch-collectives/{secrets.token_hex(16)}"
        self._probe = ctypes.create_string_buffer(self._name.encode())  # Peers try to read this.
        self._pids: dict[int, int] = {}
        self.connections: dict[int, _Connection] = {}

    def all_gather(self, name: str, step: Callable[[], T]) -> list[T]:
        """Run a step and gather its result from all ranks through the store.

        Raises:
            ConnectionRefusedError: The step failed on some rank.
        """
        try:
            result = [step()]
        except OSError:
            result = []
        keys = [f"{name}/{rank}" for rank in self._ranks]
        self._store.set(f"{name}/{self._rank}", json.dumps(result))
        self._store.wait(keys, timedelta(seconds=self._timeout))
        results = [json.loads(value) for value in self._store.multi_get(keys)]
        if not all(results):
            raise ConnectionRefusedError
        return [value for (value,) in results]

    def listen(self, stack: ExitStack) -> tuple[str, int, int]:
        """Open a listening socket. Return its name, our PID and the address of the probe."""
        self._listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self._listener.settimeout(0)
        self._listener.bind(f"\0{self._name}")
        self._listener.listen(socket.SOMAXCONN)
        return self._name, os.getpid(), ctypes.addressof(self._probe)

    def connect(self, endpoints: list[tuple[str, int, int]]) -> bool:
        """Connect to all lower ranks, and return whether the memory of all ranks is readable."""
        for rank, (name, pid, _) in zip(self._ranks, endpoints, strict=True):
            self._pids[rank] = pid
            if rank < self._rank:
                sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                self._add(rank, sock)
                sock.connect(f"\0{name}")
                if not self._is_trusted(sock):
                    raise PermissionError(f"the socket of rank {rank} belongs to another process")
                sock.send(str(self._rank).encode())
        return all(_is_readable(*endpoint) for endpoint in endpoints)

    def accept(self) -> None:
        """Accept the connections of all higher ranks, which are already queued."""
        while len(self.connections) < len(self._ranks) - 1:
            sock, _ = self._listener.accept()
            if self._is_trusted(sock):
                self._add(int(sock.recv(16)), sock)
            else:
                sock.close()

    def _is_trusted(self, sock: socket.socket) -> bool:
        """Return whether the other end is a rank. Any user can connect to an abstract socket."""
        credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        pid, uid, _ = _CREDENTIALS.unpack(credentials)
        return uid == os.geteuid() and pid in self._pids.values()

    def _add(self, rank: int, sock: socket.socket) -> None:
        sock.settimeout(0)
        # The kernel may cap the requested buffer size.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        self.connections[rank] = _Connection(rank, self._pids[rank], sock)


def _is_readable(expected: str, pid: int, address: int) -> bool:
    buffer = ctypes.create_string_buffer(len(expected))
    with suppress(OSError):
        _read_remote(pid, address, ctypes.addressof(buffer), len(expected))
    return buffer.raw == expected.encode()
