"""Bypasses gloo with Unix sockets between ranks on the same Linux node.

Each pair of ranks shares a Unix socket, which buffers their envelopes. For a payload, we only send
its address. The receiver copies the data with ``process_vm_readv`` and then acknowledges it. If the
kernel forbids that call (Yama, seccomp), payloads go over gloo. They also go over gloo if the
exchange is asynchronous on either rank, because gloo has a progress thread and we don't.

Each socket carries *frames*. A frame's first byte identifies its kind::

    E  an envelope, or the last piece of a long one
    S  the same, but for the start of an asynchronous exchange
    F  a fragment, i.e. an earlier piece of a long envelope
    P  a payload offer, containing the payload's address and size
    A  an acknowledgment that the oldest offered payload has been copied

Other users can write to the store and connect to these sockets. So we only read memory using a
process ID that the kernel reported, and an address that came from that process's socket.
"""

from __future__ import annotations

import ctypes
import errno
import math
import os
import select
import socket
import struct
import sys
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from torch import Tensor

from ..._protocol.records import malformed
from ..._protocol.transport import (
    MAX_EAGER_BYTES,
    MAX_HEADER_BYTES,
    ConnectionLostError,
    Message,
    TransportTimeoutError,
    Work,
)
from ...errors import ExchangeError, MalformedRecord

type Frame = Sequence[bytes | memoryview]

_FRAGMENT = b"F"
_ENVELOPE = b"E"
_ASYNC_ENVELOPE = b"S"
_PAYLOAD = b"P"
_ACKNOWLEDGMENT = b"A"
# Larger frames need contiguous kernel memory, which may be scarce on a long-running node.
_MAX_FRAME_BYTES = 66 << 10
_MAX_FRAGMENTS = (MAX_HEADER_BYTES + MAX_EAGER_BYTES) // _MAX_FRAME_BYTES
# A peer waits for a response to each envelope, so it can only get one envelope ahead of us.
_MAX_UNREAD_ENVELOPES = 2
_MAX_UNREAD_OFFERS = 1 << 20
_LOCATION = struct.Struct("<QQ")  # The address and size of a payload in the sender's memory.
# How many times to try reading before falling back to poll(), which costs more than a short spin.
_SPIN_COUNT = 20
_MAX_POLL_MILLISECONDS = 1e6  # poll() takes a C int.


class _IoVec(ctypes.Structure):
    """A range of memory, as in ``struct iovec``."""

    _fields_ = [("address", ctypes.c_void_p), ("size", ctypes.c_size_t)]


if sys.platform == "linux":
    _process_vm_readv = ctypes.CDLL(None, use_errno=True).process_vm_readv
    _process_vm_readv.restype = ctypes.c_ssize_t
    _process_vm_readv.argtypes = [
        ctypes.c_int,  # The process ID.
        ctypes.POINTER(_IoVec),  # The local ranges.
        ctypes.c_ulong,  # Number of local ranges.
        ctypes.POINTER(_IoVec),  # The remote ranges.
        ctypes.c_ulong,  # Number of remote ranges.
        ctypes.c_ulong,  # Flags, which must be 0.
    ]


def read_remote(pid: int, remote: int, local: int, size: int) -> None:
    """Copy ``size`` bytes from address ``remote`` in process ``pid`` to address ``local``.

    Raises:
        OSError: Permission was denied, or the process has exited.
    """
    while size > 0:
        destination = _IoVec(local, size)
        source = _IoVec(remote, size)
        copied = _process_vm_readv(pid, destination, 1, source, 1, 0)
        if copied <= 0:
            code = ctypes.get_errno()
            raise OSError(code, f"process_vm_readv: {os.strerror(code)}")
        local += copied
        remote += copied
        size -= copied


@dataclass(slots=True, eq=False)
class _SocketWork:
    """A :class:`~collectives._protocol.transport.Work` for a single message."""

    transport: IntraNodeTransport
    connection: PeerSocket
    peer: int
    tensor: Tensor  # This reference keeps the memory alive.
    done: bool = False

    def wait(self, deadline: float) -> None:
        """Wait until the data has been copied and acknowledged."""
        self.transport.wait_until(lambda: self.done, self.connection, deadline)


class PeerSocket:
    """A non-blocking socket to one peer, plus its pending operations, which are matched in order.

    Args:
        rank: This process's rank.
        peer: The rank at the other end.
        pid: The peer's process ID, according to the kernel.
        sock: The socket.
    """

    def __init__(self, rank: int, peer: int, pid: int, sock: socket.socket) -> None:
        self._rank = rank
        self.peer = peer
        self.pid = pid
        self.socket = sock
        self.closed = False
        self._was_reset = False
        self.expects_envelope = False
        self.envelopes: deque[tuple[bytes, bool]] = deque()  # Pairs of (envelope, is_async).
        self.is_async = False  # Whether the current exchange is asynchronous on either end.
        # Outgoing frames that didn't fit in the socket buffer, each with the work it completes.
        self.backlog: deque[tuple[Frame, _SocketWork | None]] = deque()
        # Room for a frame's kind, its content and one spare byte. The kernel silently truncates
        # frames that are too long, and the spare byte lets us detect that.
        self._buffer = memoryview(bytearray(1 + _MAX_FRAME_BYTES + 1))
        self._fragments: list[bytes] = []  # Pieces of a multi-frame envelope received so far.
        self._receives: deque[_SocketWork] = deque()  # Receives waiting for an offer.
        self._offers: deque[tuple[int, int]] = deque()  # Offers waiting for a receive.
        self._unacknowledged: deque[_SocketWork] = deque()  # Sends that have been offered.

    @property
    def active(self) -> bool:
        """Whether an operation is pending."""
        if self.closed:
            return False
        is_receiving = self.expects_envelope or self._receives
        is_sending = self._unacknowledged or self.backlog
        return bool(is_receiving or is_sending)

    def send(self, work: _SocketWork) -> None:
        """Offer a tensor to the peer."""
        self._unacknowledged.append(work)
        tensor = work.tensor
        location = _LOCATION.pack(tensor.data_ptr(), tensor.nbytes)
        self.write((_PAYLOAD, location))

    def receive(self, work: _SocketWork) -> None:
        """Post a receive. It completes immediately if the peer has already offered the payload."""
        self._receives.append(work)
        self._deliver()

    def read(self) -> bool:
        """Process one incoming frame, if any, and return whether another may follow.

        Raises:
            MalformedRecord: The frame is invalid, or isn't allowed at this point in the protocol.
        """
        try:
            length = self.socket.recv_into(self._buffer)
        except BlockingIOError:
            return False
        except ConnectionResetError:
            # The peer exited with unread data. Linux reports this once, before delivering the
            # peer's last frames. gVisor reports it after those frames, on every read.
            if not self._was_reset:
                self._was_reset = True
                return True
            length = 0
        if not length:
            self.closed = True
            return False

        kind = self._buffer[:1]
        content = self._buffer[1:length]
        size = length - 1
        if kind in (_ENVELOPE, _ASYNC_ENVELOPE) and size <= _MAX_FRAME_BYTES:
            if len(self.envelopes) >= _MAX_UNREAD_ENVELOPES:
                raise self._malformed(kind, "too many earlier envelopes are still unread")
            envelope = b"".join([*self._fragments, content])
            self.envelopes.append((envelope, kind == _ASYNC_ENVELOPE))
            self._fragments.clear()
        elif kind == _FRAGMENT and size == _MAX_FRAME_BYTES:
            if len(self._fragments) >= _MAX_FRAGMENTS:
                raise self._malformed(kind, "the envelope is too long")
            self._fragments.append(bytes(content))
        elif kind == _PAYLOAD and size == _LOCATION.size:
            if len(self._offers) >= _MAX_UNREAD_OFFERS:
                raise self._malformed(kind, "too many offered payloads are still unread")
            location = _LOCATION.unpack(content)
            self._offers.append(location)
            self._deliver()
        elif kind == _ACKNOWLEDGMENT and size == 0:
            if not self._unacknowledged:
                raise self._malformed(kind, "it acknowledges a payload that was not offered")
            send = self._unacknowledged.popleft()
            send.done = True
        else:
            raise self._malformed(kind, f"a frame of this kind cannot have {size} bytes")
        return True

    def write(self, frame: Frame, work: _SocketWork | None = None) -> None:
        """Send a frame, or queue it if the socket is full. ``work`` completes once it's sent."""
        if not self.backlog and self._try_write(frame, work):
            return
        copy = (b"".join(frame),)  # Copy it, since the caller may reuse the frame's memory.
        self.backlog.append((copy, work))

    def progress(self) -> None:
        """Send and receive as much as possible without blocking."""
        while self.backlog:
            frame, work = self.backlog[0]
            if not self._try_write(frame, work):
                break
            self.backlog.popleft()
        while self.active and self.read():
            pass

    def _deliver(self) -> None:
        """Copy the next payload, if we have both an offer and a posted receive for it."""
        if not (self._receives and self._offers):
            return
        work = self._receives.popleft()
        address, size = self._offers.popleft()
        tensor = work.tensor
        if size != tensor.nbytes:
            problem = f"expected {tensor.nbytes} bytes from rank {self.peer}, got {size}"
            raise self._malformed(_PAYLOAD, problem)
        try:
            read_remote(self.pid, address, tensor.data_ptr(), size)
        except OSError as error:
            if error.errno not in (errno.ESRCH, errno.EFAULT):
                raise
            # A sender only frees an offered tensor after it has shut down its socket.
            if error.errno == errno.EFAULT and not self._has_hung_up():
                raise ExchangeError(
                    f"rank {self._rank} can't read the {size}-byte tensor that rank {self.peer}"
                    f" sent ({error.strerror}). Other processes can't access some kinds of memory,"
                    " such as memfd_secret or a device mapping. Send tensor.clone() instead, or set"
                    " COLLECTIVES_SAME_NODE=0 on all ranks."
                ) from error
            self.closed = True
            return
        # The receive doesn't complete until we've written the acknowledgment that the sender is
        # waiting for. That write fails if the sender has exited, so we never deliver data that was
        # read from a new process that reused the sender's process ID.
        self.write((_ACKNOWLEDGMENT,), work)

    def _has_hung_up(self) -> bool:
        """Return whether the socket was shut down, even if it still contains unread frames."""
        poll = select.poll()
        poll.register(self.socket, select.POLLHUP)
        return bool(poll.poll(0))

    def _malformed(self, kind: bytes | memoryview, problem: str) -> MalformedRecord:
        """Close the connection and return the error to raise, leaving out any tensor values."""
        self.closed = True
        what = f"a frame on the Unix socket from rank {self.peer} to rank {self._rank}"
        return malformed(what, bytes(kind), problem)

    def _try_write(self, frame: Frame, work: _SocketWork | None) -> bool:
        """Try to write a frame, and return whether it was sent. If so, ``work`` is completed."""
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


class IntraNodeTransport:
    """Manages the connections to a group's other ranks on this node. Not thread-safe.

    Args:
        connections: The connections, keyed by group rank.
        remote_reads: Whether the ranks may read each other's memory.
    """

    def __init__(self, connections: dict[int, PeerSocket], *, remote_reads: bool) -> None:
        self.connections = connections
        self._remote_reads = remote_reads
        # Don't let the finalizer reference the connections. Their pending works point back to this
        # object and would keep it alive.
        self._sockets = [connection.socket for connection in connections.values()]
        finalizer = weakref.finalize(self, _close, self._sockets)
        finalizer.atexit = False

    @property
    def has_backlog(self) -> bool:
        """Whether a frame is still waiting for room in its socket."""
        return any(connection.backlog for connection in self.connections.values())

    def can_read(self, peer: int) -> bool:
        """Return whether payloads bypass gloo in a blocking exchange with ``peer``."""
        return self._remote_reads and peer in self.connections

    def send_envelope(self, peer: int, segments: Frame, *, is_async: bool = False) -> None:
        """Send the concatenation of ``segments``."""
        connection = self.connections[peer]
        connection.is_async = is_async
        data = memoryview(b"".join(segments))
        while len(data) > _MAX_FRAME_BYTES:
            fragment = data[:_MAX_FRAME_BYTES]
            connection.write((_FRAGMENT, fragment))
            data = data[_MAX_FRAME_BYTES:]
        connection.write((_ASYNC_ENVELOPE if is_async else _ENVELOPE, data))

    def receive_envelope(self, peer: int, deadline: float) -> bytes:
        """Return the next envelope from ``peer``, once this rank's envelope has been written."""
        connection = self.connections[peer]

        def is_done() -> bool:
            return bool(connection.envelopes) and not connection.backlog

        connection.expects_envelope = True
        self.wait_until(is_done, connection, deadline)
        connection.expects_envelope = False
        envelope, is_async = connection.envelopes.popleft()
        connection.is_async |= is_async
        return envelope

    def post(self, messages: Sequence[Message]) -> tuple[list[Work], list[Message]]:
        """Post the intra-node messages. Return their handles and the messages left for gloo."""
        works: list[Work] = []
        remaining = []
        for message in messages:
            connection = self.connections.get(message.peer)
            if connection is None or connection.is_async or not self._remote_reads:
                remaining.append(message)
                continue
            work = _SocketWork(self, connection, message.peer, message.tensor)
            if message.receive:
                connection.receive(work)
            else:
                connection.send(work)
            works.append(work)
        return works, remaining

    def wait_until(
        self, is_done: Callable[[], bool], connection: PeerSocket, deadline: float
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
        active = {}
        poll = select.poll()
        for connection in self.connections.values():
            if not connection.active:
                continue
            events = select.POLLIN
            if connection.backlog:
                events |= select.POLLOUT
            descriptor = connection.socket.fileno()
            poll.register(descriptor, events)
            active[descriptor] = connection
        milliseconds = min(1000 * timeout, _MAX_POLL_MILLISECONDS)
        ready = poll.poll(math.ceil(milliseconds))
        for descriptor, _ in ready:
            active[descriptor].progress()

    def abort(self) -> None:
        """Interrupt pending waits on both ends. Safe to call from any thread."""
        for sock in self._sockets:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def abandon(self) -> None:
        """Close the sockets in a forked child, so that peers notice when the parent exits."""
        _close(self._sockets)


def _close(sockets: list[socket.socket]) -> None:
    for sock in sockets:
        sock.close()
