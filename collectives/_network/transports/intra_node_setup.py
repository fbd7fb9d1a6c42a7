"""Connects and authenticates the Unix sockets that ``intra_node`` uses.

Other users can write to the store and connect to these sockets, so we only trust what the kernel
reports about the process at the other end.
"""

from __future__ import annotations

import ctypes
import os
import re
import secrets
import socket
import struct
import sys
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from ..._protocol.description import digest
from ..._runtime.node import boot_id
from ..._runtime.settings import intra_node_enabled
from ..checked_store import CheckedStore
from . import intra_node
from .intra_node import IntraNodeTransport, PeerSocket

_CREDENTIALS = struct.Struct("iII")  # Process ID, user ID and group ID.
_GREETING = struct.Struct("<QQ32s")  # The sender's rank, its token's address, and the token itself.
_TOKEN = re.compile("[0-9a-f]{32}")
_SEND_BUFFER_BYTES = 1 << 20


def node_identity() -> str:
    """Return an ID shared by ranks that can :func:`connect`, or "" if this process can't.

    The ID covers the running kernel, the user, and the network, user and PID namespaces.
    """
    if sys.platform != "linux" or not intra_node_enabled():
        return ""
    try:
        namespaces = []
        for kind in ("net", "user", "pid"):
            link = Path(f"/proc/self/ns/{kind}")
            namespaces.append(link.stat().st_ino)
    except OSError:
        return ""
    facts = (boot_id(), namespaces, os.geteuid())
    return f"{digest(facts):016x}"


def connect(
    store: CheckedStore, ranks: Collection[int], timeout: float
) -> IntraNodeTransport | None:
    """Connect the ranks on one node. All of them must call this.

    Args:
        store: An empty store shared by these ranks.
        ranks: All group ranks with the same :func:`node_identity`, including this one.
        timeout: The timeout for each step, in seconds.

    Returns:
        The connections, or ``None`` on all ranks if any of them failed to open a socket or to
        authenticate a peer.

    Raises:
        ExchangeTimeout: A rank didn't respond in time.
        RuntimeError: The store is unreachable.
        MalformedRecord: The store contains a value that no rank would write.
    """
    with ExitStack() as listener, ExitStack() as on_failure:
        connector = _Connector(store, sorted(ranks), timeout, on_failure)
        try:
            connector.gather_endpoints(listener)
            connector.all_gather("connect", connector.connect, bool)
            connector.all_gather("accept", connector.accept, bool)
            readable = connector.all_gather("probe", connector.probe, bool)
        except ConnectionRefusedError:
            return None
        on_failure.pop_all()
    all_are_readable = all(readable.values())
    return IntraNodeTransport(connector.connections, remote_reads=all_are_readable)


class _ProcessClaim(NamedTuple):
    """The identity that a rank publishes. It's only a claim, since anyone could have written it.

    Args:
        token: A random name for the rank's listening socket.
        pid: The rank's process ID. We only ever compare it with the one the kernel reports.
    """

    token: str
    pid: int


class _Connector:
    """One rank's side of connection setup. All ranks finish each step before any starts the next.

    1. ``listen`` opens a socket, and the rank publishes its endpoint.
    2. ``connect`` connects to each lower rank and sends it a greeting.
    3. ``accept`` accepts connections from the higher ranks and greets them back.
    4. ``probe`` tries to read each peer's token from the address in its greeting.

    We authenticate the other end of a socket with two checks. First, the kernel must report our own
    user ID and the process ID that the rank published. Second, the greeting must contain that
    rank's number and token. We don't send anything to a process until it passes the first check,
    and don't read its memory until it passes both.
    """

    def __init__(
        self, store: CheckedStore, ranks: list[int], timeout: float, on_failure: ExitStack
    ) -> None:
        self._store = store
        self._rank = store.rank
        self._ranks = ranks
        self._timeout = timeout
        self._token = secrets.token_hex(16)
        # Peers try to read this copy of the token to test whether the kernel allows remote reads.
        self._token_buffer = ctypes.create_string_buffer(self._token.encode())
        self._endpoints: dict[int, _ProcessClaim] = {}
        self._addresses: dict[int, int] = {}  # Where each authenticated peer keeps its token.
        self._on_failure = on_failure  # Closes the connections unless all steps succeed.
        self.connections: dict[int, PeerSocket] = {}

    def all_gather(self, name: str, step: Callable[[], object], kind: type) -> dict[int, Any]:
        """Call ``step``, and gather its return value (of type ``kind``) from every rank.

        Raises:
            ConnectionRefusedError: The step failed on some rank.
        """
        try:
            result = step()
        except OSError:
            result = None
        self._store.write(f"{name}/{self._rank}", result)

        keys = {rank: f"{name}/{rank}" for rank in self._ranks}
        deadline = time.monotonic() + self._timeout
        records = self._store.gather(keys, kind | None, deadline, num_pollers=len(keys))
        results = dict(zip(self._ranks, records, strict=True))
        # Check our own result directly, rather than trusting the store to report our failure.
        if result is None or None in results.values():
            raise ConnectionRefusedError
        return results

    def gather_endpoints(self, stack: ExitStack) -> None:
        """Listen until ``stack`` is closed, and collect the other ranks' endpoints."""
        listen = partial(self.listen, stack)
        self._endpoints = self.all_gather("listen", listen, _ProcessClaim)
        for rank, endpoint in self._endpoints.items():
            # The token becomes a socket name. Validate it, or a forged one could make us connect to
            # some other program that this user is running.
            is_valid = _TOKEN.fullmatch(endpoint.token) and endpoint.pid > 0
            if not is_valid:
                problem = "expected a token and a process ID"
                raise self._store.reject(f"listen/{rank}", endpoint, problem)

    def listen(self, stack: ExitStack) -> _ProcessClaim:
        """Open a listening socket."""
        self._listener = stack.enter_context(_new_socket())
        self._listener.bind(_socket_name(self._token))
        self._listener.listen(socket.SOMAXCONN)
        return _ProcessClaim(self._token, os.getpid())

    def connect(self) -> bool:
        """Connect to all lower ranks."""
        for rank, endpoint in self._endpoints.items():
            if rank >= self._rank:
                continue
            sock = self._on_failure.enter_context(_new_socket())
            sock.connect(_socket_name(endpoint.token))
            pid = _pid_of_same_user(sock)
            if pid != endpoint.pid:
                raise PermissionError(f"rank {rank}'s socket belongs to another process")
            self._add(rank, pid, sock)
        return True

    def accept(self) -> bool:
        """Accept a connection from each higher rank. They're all already queued at this point."""
        peer_count = len(self._ranks) - 1
        # Any user can connect to an abstract socket, but the queue can't be longer than this.
        for _ in range(socket.SOMAXCONN + 1):
            if len(self.connections) == peer_count:
                return True
            sock, _ = self._listener.accept()
            self._on_failure.enter_context(sock)
            try:
                self._admit(sock)
            except OSError:
                sock.close()
        raise PermissionError("other processes keep connecting")

    def probe(self) -> bool:
        """Return whether we can read every peer's memory."""
        for rank, connection in self.connections.items():
            if rank < self._rank:
                self._receive_greeting(connection.socket, connection.pid, candidates=[rank])
        for rank, connection in self.connections.items():
            token = self._endpoints[rank].token
            address = self._addresses[rank]
            if not _is_readable(token, connection.pid, address):
                return False
        return True

    def _admit(self, sock: socket.socket) -> None:
        """Keep an accepted socket if it's from a higher rank. Otherwise, raise ``OSError``."""
        sock.settimeout(0)
        pid = _pid_of_same_user(sock)
        higher = [rank for rank in self._ranks if rank > self._rank]
        missing = [rank for rank in higher if rank not in self.connections]
        rank = self._receive_greeting(sock, pid, candidates=missing)
        self._add(rank, pid, sock)

    def _receive_greeting(self, sock: socket.socket, pid: int, candidates: list[int]) -> int:
        """Read the greeting from process ``pid``, and return which of the ``candidates`` it is.

        This also records the memory address where that process stores its token.

        Raises:
            OSError: The process isn't one of the candidates, or it didn't send anything.
        """
        greeting = sock.recv(_GREETING.size + 1)
        if len(greeting) != _GREETING.size:
            raise PermissionError(f"process {pid} did not send a greeting")
        rank, address, token = _GREETING.unpack(greeting)
        claim = _ProcessClaim(token.decode(errors="replace"), pid)
        if rank not in candidates or claim != self._endpoints[rank]:
            raise PermissionError(f"process {pid} is not rank {rank}")
        self._addresses[rank] = address
        return int(rank)

    def _add(self, rank: int, pid: int, sock: socket.socket) -> None:
        """Send a greeting to a peer and store the connection."""
        # The kernel may cap the requested buffer size.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        address = ctypes.addressof(self._token_buffer)
        greeting = _GREETING.pack(self._rank, address, self._token.encode())
        sock.send(greeting, socket.MSG_NOSIGNAL)
        self.connections[rank] = PeerSocket(self._rank, rank, pid, sock)


def _new_socket() -> socket.socket:
    """Return a non-blocking Unix socket that preserves the boundaries between frames."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    sock.settimeout(0)
    return sock


def _socket_name(token: str) -> str:
    """Return an abstract socket name, which starts with a null byte and isn't backed by a file."""
    return f"\0torch-collectives/{token}"


def _pid_of_same_user(sock: socket.socket) -> int:
    """Return the ID of the process at the other end, as the kernel reports it.

    Raises:
        PermissionError: That process belongs to another user.
    """
    credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, _ = _CREDENTIALS.unpack(credentials)
    if uid != os.geteuid():
        raise PermissionError(f"process {pid} belongs to user {uid}")
    return int(pid)


def _is_readable(token: str, pid: int, address: int) -> bool:
    """Return whether this process can read the token at an address in process ``pid``."""
    size = len(token)
    buffer = ctypes.create_string_buffer(size)
    with suppress(OSError):
        intra_node.read_remote(pid, address, ctypes.addressof(buffer), size)
    return buffer.raw == token.encode()
