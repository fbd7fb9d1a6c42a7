"""Replaces the private gloo backend with single-node TCP sockets on macOS and Windows.

On these platforms, gloo runs on libuv and is missing three behaviors that ``gloo.py`` relies on:

- A receive accepts a message that is shorter than its buffer.
- A closed connection fails its pending messages, and rejects new ones.
- A wait that times out closes all connections.

Each pair of ranks shares one socket, which carries messages of the form ``tag | length | content``.
A single thread reads and writes all the sockets. The caller's thread never touches them, because
Ctrl-C could interrupt it after it sends some bytes but before it records how many.
"""

from __future__ import annotations

import errno
import selectors
import socket
import struct
import sys
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import NamedTuple

from torch import Tensor

from ..._protocol.description import format_ranks
from ..._protocol.tensor_bytes import memory_of
from ..._runtime.timeouts import start_daemon
from ..checked_store import CheckedStore
from .address import loopback_address
from .gloo import PROBE_TAG
from .nics import family_of

REPLACES_GLOO = sys.platform != "linux"
# Read the hostname at import. macOS renames a laptop when it joins a different network, and the
# first exchange may come much later.
_HOSTNAME = socket.gethostname()

_HEADER = struct.Struct("<IQ")  # A message's tag and length.
_CLOSED = "the connection was closed"

_MAX_WRITE_BYTES = 1 << 20  # Otherwise, Windows copies the entire tensor into the kernel at once.
# Senders don't wait for messages up to this size, and may exit right after posting one.
_MAX_UNWAITED_BYTES = 16 << 10
# Maximum time a caller waits for the backend's thread, in seconds. The thread may already be gone
# if the process is exiting.
_HANDOVER_TIMEOUT = 1.0
_MAX_SOCKET_TIMEOUT = 1e6  # In seconds. System calls take a 31-bit count of milliseconds.


def required_settings() -> dict[str, str]:
    """Return the settings that the ranks must agree on at the rendezvous in order to connect."""
    return {"host": _HOSTNAME} if REPLACES_GLOO else {}


class TcpBackend:
    """A :class:`~.gloo.Backend` that connects to all other ranks. Every rank must create one.

    Raises:
        OSError: A connection failed or timed out.
        ExchangeTimeout: A rank didn't publish its port in time.
    """

    def __init__(self, store: CheckedStore, timeout: float) -> None:
        sockets = _connect_all(store, deadline=time.monotonic() + timeout)
        # Reentrant, because a signal handler may post a message while its thread holds the lock.
        self._lock = threading.RLock()
        self._pairs = {peer: _Pair(sock, self._lock) for peer, sock in sockets.items()}
        self._is_closing = False
        # Writing a byte to this socket pair wakes up the I/O thread.
        self._wake_writer, self._wake_reader = socket.socketpair()
        self._wake_writer.settimeout(0)
        if self._wake_writer.family == socket.AF_INET:  # On Windows, TCP would delay the byte.
            self._wake_writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._thread = start_daemon(self._run, "collectives-tcp")

    def send(self, tensors: list[Tensor], peer: int, tag: int, /) -> _TcpWork:
        """Post a send. If it's small and first in the queue, wait until the kernel accepts it."""
        work = _TcpWork(tensors[0], on_timeout=self._close)
        pair = self._pairs[peer]
        is_first = not pair.has_output
        pair.post_send(tag, work)
        self._wake()
        if is_first and len(work.memory) <= _MAX_UNWAITED_BYTES:
            work.join(_HANDOVER_TIMEOUT)
        return work

    def recv(self, tensors: list[Tensor], peer: int, tag: int, /) -> _TcpWork:
        """Post a receive."""
        work = _TcpWork(tensors[0], on_timeout=self._close)
        self._pairs[peer].post_receive(tag, work)
        return work

    def _close(self) -> None:
        """Close all connections. No tensors are read or written after this."""
        self._is_closing = True
        self._wake()
        self._thread.join(_HANDOVER_TIMEOUT)

    def _wake(self) -> None:
        # This only fails if the thread has exited or already has plenty of unread wake-up bytes.
        with self._lock, suppress(OSError):
            self._wake_writer.send(b"\0")

    def _run(self) -> None:
        try:
            with selectors.DefaultSelector() as selector:
                self._transfer_until_closed(selector)
        finally:
            with self._lock:
                for pair in self._pairs.values():
                    pair.close()
                self._wake_writer.close()
                self._wake_reader.close()

    def _transfer_until_closed(self, selector: selectors.BaseSelector) -> None:
        open_pairs = set(self._pairs.values())
        for pair in open_pairs:
            selector.register(pair.socket, selectors.EVENT_READ, pair)
        selector.register(self._wake_reader, selectors.EVENT_READ)
        while open_pairs:
            # Read _is_closing before writing, so that we still write an exit message that was
            # posted just before the backend was closed.
            is_closing = self._is_closing
            for pair in open_pairs:
                pair.write()
                for_writing = selectors.EVENT_WRITE if pair.has_output else 0
                selector.modify(pair.socket, selectors.EVENT_READ | for_writing, pair)
            if is_closing:
                return
            for key in dict(selector.select()):  # On macOS, a socket is listed once per event.
                pair = key.data
                if key.fileobj is self._wake_reader:
                    self._wake_reader.recv(4096)
                elif not pair.read():
                    selector.unregister(pair.socket)
                    open_pairs.remove(pair)
                    pair.close()


class _TcpWork:
    """One send or receive."""

    def __init__(self, tensor: Tensor, on_timeout: Callable[[], None]) -> None:
        self.memory = memory_of(tensor)
        self._tensor = tensor  # This reference keeps the memory alive.
        self._on_timeout = on_timeout
        self._is_finished = False
        self._is_lost = False
        # Use a Lock rather than an Event, since Ctrl-C can leave an Event's internal lock held.
        self._running = threading.Lock()
        self._running.acquire()

    def finish(self, *, is_lost: bool) -> None:
        self._is_lost = is_lost
        self._is_finished = True
        self._running.release()

    def join(self, seconds: float) -> bool:
        """Wait up to ``seconds`` for the message to complete or fail. Return whether it did."""
        return self._is_finished or self._running.acquire(timeout=seconds)

    def wait(self, timeout: timedelta) -> None:
        seconds = min(timeout.total_seconds(), threading.TIMEOUT_MAX)
        if not self.join(seconds):
            self._on_timeout()
            raise RuntimeError(f"a message did not complete within {seconds:g} s")
        if self._is_lost:
            raise RuntimeError(_CLOSED)


class _Pair:
    """A connection to one peer. For each tag, messages are matched to receives in order.

    Any thread may post a send or receive. Only the :class:`TcpBackend`'s thread calls :meth:`read`,
    :meth:`write` and :meth:`close`, none of which ever block on the peer.
    """

    def __init__(self, sock: socket.socket, lock: threading.RLock) -> None:
        sock.settimeout(0)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = sock
        self._lock = lock
        self._is_closed = False
        # Buffers waiting to be written, each paired with its send (or None for a header).
        self._output: deque[tuple[memoryview, _TcpWork | None]] = deque()
        self._receives: dict[int, deque[_TcpWork]] = defaultdict(deque)  # Keyed by tag.
        # Messages that arrived before their receive was posted, keyed by tag.
        self._early: dict[int, deque[bytearray]] = defaultdict(deque)
        self._buffers = self._buffers_to_fill()
        self._unfilled = next(self._buffers)

    @property
    def has_output(self) -> bool:
        return bool(self._output)

    def post_send(self, tag: int, work: _TcpWork) -> None:
        header = memoryview(_HEADER.pack(tag, len(work.memory)))
        with self._lock:
            if self._is_closed:
                raise RuntimeError(_CLOSED)
            self._output.extend([(header, None), (work.memory, work)])

    def post_receive(self, tag: int, work: _TcpWork) -> None:
        with self._lock:
            # The peer may have sent its last message and exited before we posted the receive.
            if self._is_closed and not self._early[tag]:
                raise RuntimeError(_CLOSED)
            if tag != PROBE_TAG:  # No message matches a probe, so queued probes would pile up.
                self._receives[tag].append(work)
                self._deliver_early(tag)

    def write(self) -> None:
        """Write as much as the kernel will accept."""
        while self._output:
            memory, work = self._output[0]
            try:
                count = self.socket.send(memory[:_MAX_WRITE_BYTES])
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno == errno.ENOBUFS:  # macOS is temporarily out of buffers.
                    return
                # We can't send anything after a partial message, but we can still read what the
                # peer sent.
                with suppress(OSError):
                    self.socket.shutdown(socket.SHUT_WR)
                self._fail_sends()
                return
            if count < len(memory):
                self._output[0] = (memory[count:], work)
                return
            self._output.popleft()
            if work is not None:
                work.finish(is_lost=False)

    def read(self) -> bool:
        """Read some of the available data, and return whether the connection is still open."""
        try:
            count = self.socket.recv_into(self._unfilled)
        except BlockingIOError:
            return True
        except OSError:
            return False
        self._unfilled = self._unfilled[count:]
        while not self._unfilled:
            self._unfilled = next(self._buffers)
        return count > 0

    def close(self) -> None:
        """Close the socket, and fail all pending messages."""
        with self._lock:
            self._is_closed = True
            self.socket.close()
            self._fail_sends()
            for works in self._receives.values():
                while works:
                    works.pop().finish(is_lost=True)

    def _fail_sends(self) -> None:
        while self._output:
            _, work = self._output.popleft()
            if work is not None:
                work.finish(is_lost=True)

    def _buffers_to_fill(self) -> Iterator[memoryview]:
        """Yield buffers for the incoming bytes. The caller must fill each one before the next."""
        header = bytearray(_HEADER.size)
        while True:
            yield memoryview(header)
            tag, length = _HEADER.unpack(header)
            with self._lock:
                works = self._receives[tag]
                is_expected = bool(works) and length <= len(works[0].memory)
            if is_expected:  # Leave the receive in its queue for now, so that close() can fail it.
                yield works[0].memory[:length]
                with self._lock:
                    works.popleft().finish(is_lost=False)
                    self._forget_empty_queues(tag)
            else:
                yield from self._buffer_early_message(tag, length)

    def _buffer_early_message(self, tag: int, length: int) -> Iterator[memoryview]:
        data = bytearray(length)
        yield memoryview(data)
        with self._lock:
            self._early[tag].append(data)
            self._deliver_early(tag)

    def _deliver_early(self, tag: int) -> None:
        if self._early[tag] and self._receives[tag]:
            data = self._early[tag].popleft()
            work = self._receives[tag].popleft()
            fits = len(data) <= len(work.memory)
            if fits:
                work.memory[: len(data)] = data
            work.finish(is_lost=not fits)
        self._forget_empty_queues(tag)

    def _forget_empty_queues(self, tag: int) -> None:
        """Drop a tag's empty queues. Every payload size is its own tag, so they'd pile up."""
        for queues in (self._receives, self._early):
            if not queues.get(tag):
                queues.pop(tag, None)


# ---- connection setup ----------------------------------------------------------------------------


class _Ports(NamedTuple):
    """A rank's listening port, and the source port it uses to connect to each lower rank."""

    listening: int
    outgoing: list[int]


def _connect_all(store: CheckedStore, deadline: float) -> dict[int, socket.socket]:
    """Accept higher ranks, then connect to lower ranks. Return the sockets, keyed by peer.

    Any process can connect, but only a real peer can connect from the source port that it bound and
    published. So we never read from an unknown process or block waiting for one.
    """
    rank = store.rank
    size = store.size
    address = loopback_address()
    family = family_of(address)

    def ports_of(peer: int) -> _Ports:
        keys = {peer: f"ports/{peer}"}
        ports: _Ports = store.gather(keys, _Ports, deadline, num_pollers=size)[0]
        return ports

    listener = socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
    with listener, ExitStack() as on_failure:
        sockets = {peer: on_failure.enter_context(socket.socket(family)) for peer in range(rank)}
        for sock in sockets.values():
            sock.bind((address, 0))
        outgoing = [sock.getsockname()[1] for sock in sockets.values()]
        store.write(f"ports/{rank}", _Ports(listener.getsockname()[1], outgoing))

        missing = {(address, ports_of(peer).outgoing[rank]): peer for peer in range(rank + 1, size)}
        while missing:
            listener.settimeout(_remaining(deadline, missing.values()))
            with suppress(TimeoutError, ConnectionError):
                sock, source = listener.accept()
                sender = missing.pop(source[:2], None)
                if sender is None:
                    sock.close()
                else:
                    sockets[sender] = on_failure.enter_context(sock)

        for peer in range(rank):
            sockets[peer].settimeout(_remaining(deadline, [peer]))
            sockets[peer].connect((address, ports_of(peer).listening))
        on_failure.pop_all()
    return sockets


def _remaining(deadline: float, peers: Iterable[int]) -> float:
    """Return the time left to wait for these peers, or raise ``TimeoutError`` if there's none."""
    seconds = deadline - time.monotonic()
    if seconds <= 0:
        raise TimeoutError(f"{format_ranks(sorted(peers))} did not connect in time")
    return min(seconds, _MAX_SOCKET_TIMEOUT)
