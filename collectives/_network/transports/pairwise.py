"""Connects the ranks of a large job pair by pair, the first time each pair is used.

gloo has a lazy mode, but it doesn't work for us. It looks up each new peer in the store, which may
have exited along with rank 0. It also blocks until that peer connects too, holding a lock the
entire time, so the waiting rank can't receive failure reports on its other connections.

Instead, each pair gets its own two-rank gloo backend. To create one, the two ranks have to swap
their gloo addresses. Every rank listens on a port for this, and the ports are shared at startup::

    rank 3 needs rank 7  --- its gloo address --->  a background thread on rank 7
                         <-- its gloo address ----
                         <====== gloo connects ======>

This means that connecting doesn't need the store or the peer's main thread. If a peer is late, we
wait for it in the exchange itself, just like in a small job. If it has exited, the connection is
refused. These ports are only used for addresses. All other messages go over gloo.

The sender keeps its socket open until the peer acknowledges the address. If the peer is holding the
GIL, that socket waits in its listen backlog, and the kernel closes it if the peer exits.
"""

from __future__ import annotations

import errno
import os
import secrets
import selectors
import socket
import threading
import time
import zlib
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, cast, override

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

from ..._protocol import records
from ..._protocol.dissemination import dissemination
from ..._protocol.transport import ConnectionLostError, TransportTimeoutError
from ..._runtime.timeouts import start_daemon
from ..._utils.torch_internals import new_gloo_backend
from ...errors import PeerLost
from ..checked_store import CheckedStore
from .gloo import BARRIER_TAG, Backend
from .nics import SocketAddress

_MAX_MESSAGE_BYTES = 4 << 10
_MAX_DIRECTORY_BYTES = 64 << 20
_SPARE_FILES = 2  # One descriptor for our message to the peer, and one for its message to us.
_MAX_IDLE_SOCKETS = 32  # Incoming connections that haven't sent anything yet.
_ACKNOWLEDGMENT = b"A"
_EXITED = "rank {} exited while the ranks were connecting. Check its logs."
_NETWORK_ERRORS = (errno.EHOSTUNREACH, errno.ENETUNREACH)
# Each exchange enforces its own timeout, so gloo's must never expire first.
_GLOO_TIMEOUT = timedelta(days=1)

# All durations are in seconds.
_CHECK_INTERVAL = 0.02
_PROBE_INTERVAL = 0.5
# The kernel's own retries back off, so they could come a minute after the network has recovered.
_CONNECT_TIMEOUT = 4.0
# If a firewall drops packets, all ranks time out together and then report the first error. Only the
# ranks that couldn't deliver their address know which node to blame, so the others wait this long.
_BYSTANDER_DELAY = 1.0


class _Directory(NamedTuple):
    """Every rank's listening port, plus a random token that identifies this group's messages."""

    token: str
    listeners: list[SocketAddress]


class _Message(NamedTuple):
    """A store key and its hex-encoded value, which gloo set on rank ``sender``."""

    token: str
    sender: int
    key: str
    value: str


class _PairStore(Store):
    """The store that gloo uses to connect one pair. Whatever one rank sets is sent to the other.

    Attributes:
        is_delivered: Whether the peer has acknowledged this rank's gloo address.
        finished: Set once the connection attempt succeeds or fails.
        error: Why it failed, if it did.
    """

    def __init__(self, send: Callable[[str, bytes], None], closed: threading.Event) -> None:
        super().__init__()
        self.is_delivered = False
        self.finished = threading.Event()
        self.error: Exception | None = None
        self._send = send
        self._closed = closed
        self._values: dict[str, bytes] = {}
        self._changed = threading.Condition()

    def put(self, key: str, value: bytes) -> None:
        """Set a key on this rank only."""
        with self._changed:
            self._values[key] = value
            self._changed.notify_all()

    @override
    def set(self, key: str, value: Any) -> None:
        """Set a key on both ranks."""
        self.put(key, value)
        self._send(key, value)
        self.is_delivered = True

    @override
    def get(self, key: str) -> bytes:
        """Wait for a key and return its value."""
        with self._changed:
            while key not in self._values:
                if self._closed.is_set():
                    raise ConnectionAbortedError
                self._changed.wait(_PROBE_INTERVAL)
            return self._values[key]

    @override
    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait for keys. :meth:`PairwiseBackend.connect` is responsible for the timeout."""
        for key in keys:
            self.get(key)


class PairwiseBackend:
    """A ``gloo.Backend`` made of one two-rank backend per peer. This requires Linux.

    Args:
        rank: This process's rank.
        size: The number of ranks.
        address: The IP address to listen on.
        device: The gloo device for that address, which all pairs share.
        on_connect: Called on a background thread with this backend and each new peer.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        address: str,
        device: object,
        on_connect: Callable[[Backend, int], None],
    ) -> None:
        self._rank = rank
        self._size = size
        self._device = device
        self._on_connect = on_connect
        self._listener, self._local_address = _listen(address, backlog=size)
        self._directory = _Directory("", [])
        self._has_started = False
        self._pairs: dict[int, _PairStore] = {}
        self._backends: dict[int, Backend] = {}
        self._lock = threading.Lock()
        self._closed = threading.Event()

    def send(self, tensors: list[Tensor], peer: int, tag: int, /) -> dist.Work:
        """Post a send to a connected peer."""
        return self._backends[peer].send(tensors, int(peer > self._rank), tag)

    def recv(self, tensors: list[Tensor], peer: int, tag: int, /) -> dist.Work:
        """Post a receive from a connected peer."""
        return self._backends[peer].recv(tensors, int(peer > self._rank), tag)

    def close(self) -> None:
        """Stop listening, and give up on the pairs that are still connecting."""
        self._closed.set()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # Unlike close(), this wakes up _serve().
        self._listener.close()
        with self._lock:
            self._pairs = {}  # They form a reference cycle, which would keep gloo's sockets open.

    # ---- startup ---------------------------------------------------------------------------------

    def start(self, store: CheckedStore, deadline: float) -> None:
        """Share every rank's port, then run a barrier. All ranks must call this.

        The barrier keeps rank 0 and its store alive until every rank has the ports. It also detects
        firewalls early, and creates O(log n) connections through which a failure can reach every
        rank.
        """
        self._directory = self._share_ports(store, deadline)
        start_daemon(self._serve, "collectives-listener")
        for peers in dissemination(self._rank, self._size):
            works = [(peer, work) for peer in peers for work in self._post_barrier(peer, deadline)]
            for peer, work in works:
                self._wait_at_barrier(peer, work, deadline + _BYSTANDER_DELAY)
        self._has_started = True

    def _connect_at_startup(self, peer: int, deadline: float) -> None:
        pair = self._start_pair(peer)
        try:
            self.connect(peer, deadline)
        except (ConnectionLostError, TransportTimeoutError) as error:
            if not pair.is_delivered:
                node = self._directory.listeners[peer].address
                text = f"exited, or a firewall is blocking connections to its node ({node})"
                raise RuntimeError(f"rank {peer} {text}") from error
            if isinstance(error, ConnectionLostError):
                raise PeerLost(_EXITED.format(peer)) from error
            self._closed.wait(_BYSTANDER_DELAY)
            raise RuntimeError(f"rank {peer} did not connect back to this rank") from error

    def _post_barrier(self, peer: int, deadline: float) -> list[dist.Work]:
        self._connect_at_startup(peer, deadline)
        sent, received = torch.zeros(2, 1, dtype=torch.uint8, device="cpu")
        try:
            return [self.recv([received], peer, BARRIER_TAG), self.send([sent], peer, BARRIER_TAG)]
        except RuntimeError as error:
            raise PeerLost(_EXITED.format(peer)) from error

    def _wait_at_barrier(self, peer: int, work: dist.Work, deadline: float) -> None:
        try:
            work.wait(timedelta(seconds=max(deadline - time.monotonic(), _CHECK_INTERVAL)))
        except RuntimeError as error:
            if time.monotonic() > deadline:
                raise
            raise PeerLost(_EXITED.format(peer)) from error

    def _share_ports(self, store: CheckedStore, deadline: float) -> _Directory:
        """Send our port to rank 0, which publishes all the ports using a few bytes per rank."""
        store.write(f"port/{self._rank}", self._local_address)
        if self._rank == 0:
            keys = {rank: f"port/{rank}" for rank in range(self._size)}
            listeners = store.gather(keys, SocketAddress, deadline, num_pollers=1)
            directory = _Directory(secrets.token_hex(16), listeners)
            store.write_bytes("ports", zlib.compress(records.encode(directory)))
            return directory

        store.wait_for({0: "ports"}, deadline, num_pollers=self._size)
        data = store.raw.get("ports")
        with suppress(zlib.error):  # parse() reports data that isn't compressed.
            data = zlib.decompressobj().decompress(data, _MAX_DIRECTORY_BYTES)
        what = store.describe("ports")
        directory = records.parse(_Directory, data, what, max_bytes=_MAX_DIRECTORY_BYTES)
        if len(directory.listeners) != self._size:
            raise records.malformed(what, data, f"expected {self._size} ports")
        return directory

    # ---- connecting a pair -----------------------------------------------------------------------

    def connect(self, peer: int, deadline: float, check: Callable[[], None] | None = None) -> None:
        """Wait until ``peer`` is connected. ``check`` is called regularly and may raise.

        Raises:
            ConnectionLostError: The peer has exited, or this backend was closed.
            TransportTimeoutError: ``deadline`` (a ``time.monotonic()`` value) passed.
            OSError: This process has too many open files.
            RuntimeError: gloo could not connect.
        """
        pair = self._start_pair(peer)
        next_probe = time.monotonic() + _PROBE_INTERVAL
        while not pair.finished.wait(_CHECK_INTERVAL):
            if check is not None:
                check()
            if time.monotonic() > deadline:
                raise TransportTimeoutError
            # gloo would wait forever for a peer that exited right after sending its address.
            # Only probe once the peer has our address, or we'd fill a stalled peer's backlog.
            if pair.is_delivered and time.monotonic() > next_probe:
                if self._is_lost(peer):
                    raise ConnectionLostError(peer)
                next_probe = time.monotonic() + _PROBE_INTERVAL
        if pair.error is None:
            return
        if isinstance(pair.error, ConnectionError) or self._is_lost(peer):
            raise ConnectionLostError(peer)
        raise pair.error

    def _is_lost(self, peer: int) -> bool:
        """Return whether this rank or ``peer`` has stopped listening."""
        if self._closed.is_set():
            return True
        try:
            with socket.create_connection(self._directory.listeners[peer], _PROBE_INTERVAL) as sock:
                # The kernel closes a dead process's sockets one at a time, so its listener may
                # still be open. To find out, we close our end and wait. A live peer closes its end
                # too, and a stalled one times out. If the peer is dead, the connection is reset.
                with suppress(OSError):  # If it has already been reset, recv() reports that.
                    sock.shutdown(socket.SHUT_WR)
                sock.recv(1)
        except ConnectionError:
            return True
        except OSError as error:
            if error.errno == errno.EMFILE:
                raise
        return False

    def _start_pair(self, peer: int) -> _PairStore:
        """Start connecting to ``peer``, unless we already have."""
        with self._lock:
            if peer not in self._pairs:
                pair = _PairStore(partial(self._send_key, peer), self._closed)
                start_daemon(partial(self._create_backend, peer, pair), "collectives-connect")
                self._pairs[peer] = pair
            return self._pairs[peer]

    def _create_backend(self, peer: int, pair: _PairStore) -> None:
        position = int(self._rank > peer)
        try:
            self._check_spare_files()
            backend = new_gloo_backend(pair, position, 2, self._device, _GLOO_TIMEOUT)
            self._backends[peer] = cast("Backend", backend)
            self._on_connect(self, peer)
        except Exception as error:  # noqa: BLE001 - raised by connect()
            pair.error = error
        pair.finished.set()

    def _check_spare_files(self) -> None:
        """Raise ``OSError`` if we're low on file descriptors, before gloo aborts the process."""
        with self._lock, ExitStack() as stack:
            num_connecting = len(self._pairs) - len(self._backends)
            for _ in range(num_connecting + _SPARE_FILES):
                stack.callback(os.close, os.dup(self._listener.fileno()))

    def _send_key(self, peer: int, key: str, value: bytes) -> None:
        """Send a key to ``peer``, retrying until it's acknowledged."""
        message = _Message(self._directory.token, self._rank, key, value.hex())
        while not self._try_to_send(peer, message):
            if self._closed.wait(_PROBE_INTERVAL):
                raise ConnectionAbortedError

    def _try_to_send(self, peer: int, message: _Message) -> bool:
        """Return whether ``peer`` acknowledged the message. Raise if retrying wouldn't help."""
        listener = self._directory.listeners[peer]
        try:
            with socket.create_connection(listener, _CONNECT_TIMEOUT) as sock:
                sock.sendall(records.encode(message))
                while not self._closed.is_set():
                    if _wait_until_readable([sock]):
                        return sock.recv(1) == _ACKNOWLEDGMENT
        except TimeoutError, ConnectionResetError, BrokenPipeError:
            pass  # If the peer has exited, the next attempt will be refused.
        except OSError as error:
            if error.errno not in _NETWORK_ERRORS:
                raise
            # If the network worked at startup, it may recover before the exchange times out.
            if not self._has_started:
                raise ConnectionRefusedError from error  # Some firewalls report "no route".
        return False

    # ---- the listener thread ---------------------------------------------------------------------

    def _serve(self) -> None:
        """Receive keys from other ranks. Anyone can connect, so never block on a single socket."""
        idle: list[socket.socket] = []  # Oldest first.
        while not self._closed.is_set():
            for sock in _wait_until_readable([self._listener, *idle]):
                if sock is self._listener:
                    self._accept(idle)
                else:
                    idle.remove(sock)
                    self._receive_key(sock)
            if len(idle) > _MAX_IDLE_SOCKETS:
                idle.pop(0).close()  # If this was a slow rank, it will send its key again.
        for sock in idle:
            sock.close()

    def _accept(self, idle: list[socket.socket]) -> None:
        try:
            sock, _ = self._listener.accept()
        except OSError:  # If we're out of descriptors, connect() will report it.
            self._closed.wait(_CHECK_INTERVAL)
        else:
            idle.append(sock)

    def _receive_key(self, sock: socket.socket) -> None:
        """Read one message, ignoring probes (which are empty) and anything without our token."""
        # If the message is incomplete or we can't start a thread, the sender will try again.
        with suppress(OSError, ValueError, RuntimeError), sock:
            data = sock.recv(_MAX_MESSAGE_BYTES)
            message = records.parse(_Message, data, "a gloo address")
            if message.token == self._directory.token and 0 <= message.sender < self._size:
                value = bytes.fromhex(message.value)
                self._start_pair(message.sender).put(message.key, value)
                sock.send(_ACKNOWLEDGMENT, socket.MSG_NOSIGNAL)


def _listen(address: str, backlog: int) -> tuple[socket.socket, SocketAddress]:
    """Listen on a free port, and return the socket and the address for peers to connect to."""
    # A link-local address such as fe80::1%eth0 needs its interface's index, so look that up.
    family, *_, endpoint = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)[0]
    listener = socket.create_server(endpoint, family=family, backlog=backlog)
    listener.settimeout(0)
    ip, _, interface = address.partition("%")
    if interface:  # Like gloo, send the index, since the name may differ across nodes.
        address = f"{ip}%{socket.if_nametoindex(interface)}"
    return listener, SocketAddress(address, listener.getsockname()[1])


def _wait_until_readable(sockets: list[socket.socket]) -> list[socket.socket]:
    """Wait briefly for data, a connection or a hangup, and return the sockets that have one."""
    # Unlike select(), poll() supports descriptors above 1,023.
    with selectors.PollSelector() as selector:
        with suppress(ValueError):  # Another thread closed the listener.
            for sock in sockets:
                selector.register(sock, selectors.EVENT_READ, data=sock)
        return [key.data for key, _ in selector.select(_PROBE_INTERVAL)]
