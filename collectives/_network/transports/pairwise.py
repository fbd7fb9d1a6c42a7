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
"""

from __future__ import annotations

import errno
import os
import secrets
import socket
import threading
import time
import zlib
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

from ..._protocol import records
from ..._protocol.dissemination import dissemination
from ..._protocol.transport import ConnectionLostError, TransportTimeoutError
from ..._runtime.store import describe_key, read_records, wait_for_keys
from ..._runtime.timeouts import start_daemon
from ..._utils.torch_internals import new_gloo_backend
from ...errors import MalformedRecord, PeerLost
from .gloo import BARRIER_TAG
from .nics import SocketAddress, family_of

if TYPE_CHECKING:
    from collections.abc import Callable

    import torch.distributed as dist
    from torch import Tensor

    from .gloo import Backend

_MAX_MESSAGE_BYTES = 4 << 10
_MAX_DIRECTORY_BYTES = 64 << 20
_SPARE_FILES = 2  # One descriptor for our message to the peer, and one for its message to us.
_NETWORK_ERRORS = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)
# Each exchange enforces its own timeout, so gloo's must never expire first.
_GLOO_TIMEOUT = timedelta(days=1)

# All durations are in seconds.
_CHECK_INTERVAL = 0.02
_PROBE_INTERVAL = 0.5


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
        finished: Set once the connection attempt succeeds or fails.
        error: Why it failed, if it did.
    """

    def __init__(self, send: Callable[[str, bytes], None], closed: threading.Event) -> None:
        super().__init__()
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

    def set(self, key: str, value: Any) -> None:
        """Set a key on both ranks."""
        self.put(key, value)
        self._send(key, value)

    def get(self, key: str) -> bytes:
        """Wait for a key and return its value."""
        with self._changed:
            while key not in self._values:
                if self._closed.is_set():
                    raise ConnectionAbortedError
                self._changed.wait(_PROBE_INTERVAL)
            return self._values[key]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait for keys. :meth:`PairwiseBackend.connect` is responsible for the timeout."""
        del timeout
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
        self._listener = socket.create_server((address, 0), family=family_of(address), backlog=size)
        self._listener.settimeout(None)
        self._local_address = SocketAddress(address, self._listener.getsockname()[1])
        self._directory = _Directory("", [])
        self._has_started = False
        self._pairs: dict[int, _PairStore] = {}
        self._backends: dict[int, Any] = {}
        self._lock = threading.Lock()
        self._closed = threading.Event()

    def send(self, tensors: list[Tensor], peer: int, tag: int, /) -> dist.Work:
        """Post a send to a connected peer."""
        work: dist.Work = self._backends[peer].send(tensors, int(peer > self._rank), tag)
        return work

    def recv(self, tensors: list[Tensor], peer: int, tag: int, /) -> dist.Work:
        """Post a receive from a connected peer."""
        work: dist.Work = self._backends[peer].recv(tensors, int(peer > self._rank), tag)
        return work

    def close(self) -> None:
        """Stop listening, and give up on the pairs that are still connecting."""
        self._closed.set()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # Unlike close(), this interrupts accept().
        self._listener.close()
        with self._lock:
            self._pairs = {}  # They form a reference cycle, which would keep gloo's sockets open.

    # ---- startup ---------------------------------------------------------------------------------

    def start(self, store: Store, deadline: float) -> None:
        """Share every rank's port, then run a barrier. All ranks must call this.

        The barrier keeps rank 0 and its store alive until every rank has the ports. It also detects
        firewalls early, and creates O(log n) connections through which a failure can reach every
        rank.
        """
        self._directory = self._share_ports(store, deadline)
        start_daemon(self._accept, "collectives-listener")
        for peers in dissemination(self._rank, self._size):
            works = [(peer, work) for peer in peers for work in self._post_barrier(peer, deadline)]
            for peer, work in works:
                self._wait_at_barrier(peer, work, deadline)
        self._has_started = True

    def _post_barrier(self, peer: int, deadline: float) -> list[dist.Work]:
        try:
            self.connect(peer, deadline)
        except (ConnectionLostError, TransportTimeoutError) as error:
            # At this stage, we can't tell whether the peer exited or a firewall is blocking it.
            raise RuntimeError(f"rank {peer} exited or is unreachable") from error
        sent, received = torch.zeros(2, 1, dtype=torch.uint8, device="cpu")
        return [self.recv([received], peer, BARRIER_TAG), self.send([sent], peer, BARRIER_TAG)]

    def _wait_at_barrier(self, peer: int, work: dist.Work, deadline: float) -> None:
        try:
            work.wait(timedelta(seconds=max(deadline - time.monotonic(), _CHECK_INTERVAL)))
        except RuntimeError as error:
            if time.monotonic() > deadline:
                raise
            text = f"rank {peer} exited while the ranks were connecting. Check its logs."
            raise PeerLost(text) from error

    def _share_ports(self, store: Store, deadline: float) -> _Directory:
        """Send our port to rank 0, which publishes all the ports using a few bytes per rank."""
        records.write_record(store, f"port/{self._rank}", self._local_address)
        if self._rank == 0:
            keys = [f"port/{rank}" for rank in range(self._size)]
            listeners = read_records(store, keys, SocketAddress, deadline, rank=0, num_pollers=1)
            directory = _Directory(secrets.token_hex(16), listeners)
            store.set("ports", zlib.compress(records.encode(directory)))  # type: ignore[arg-type]
            return directory

        wait_for_keys(store, ["ports"], deadline, num_pollers=self._size)
        data = store.get("ports")
        with suppress(zlib.error):  # parse() reports data that isn't compressed.
            data = zlib.decompressobj().decompress(data, _MAX_DIRECTORY_BYTES)
        what = describe_key("ports", self._rank)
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
            OSError: This process has too many open files, or has no route to the peer at startup.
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
            if time.monotonic() > next_probe:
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
            socket.create_connection(self._directory.listeners[peer], _PROBE_INTERVAL).close()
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
            self._backends[peer] = new_gloo_backend(pair, position, 2, self._device, _GLOO_TIMEOUT)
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
        message = _Message(self._directory.token, self._rank, key, value.hex())
        while not self._closed.is_set():
            try:
                with socket.create_connection(self._directory.listeners[peer], None) as sock:
                    sock.sendall(records.encode(message))
                    # close() isn't enough if a DataLoader worker was just forked with this socket.
                    sock.shutdown(socket.SHUT_WR)
                    return
            except OSError as error:
                # The network worked at startup, so it may recover before the exchange times out.
                if not (self._has_started and error.errno in _NETWORK_ERRORS):
                    raise
            self._closed.wait(_PROBE_INTERVAL)

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                sock, _ = self._listener.accept()
            except OSError:  # If we're out of descriptors, connect() will report it.
                self._closed.wait(_CHECK_INTERVAL)
                continue
            start_daemon(partial(self._receive_key, sock), "collectives-connect")

    def _receive_key(self, sock: socket.socket) -> None:
        """Read one message, ignoring probes (which are empty) and anything without our token."""
        with suppress(OSError, ValueError, MalformedRecord), sock:
            sock.settimeout(None)
            data = sock.recv(_MAX_MESSAGE_BYTES, socket.MSG_WAITALL)
            message = records.parse(_Message, data, "a gloo address")
            if message.token == self._directory.token and 0 <= message.sender < self._size:
                value = bytes.fromhex(message.value)
                self._start_pair(message.sender).put(message.key, value)
