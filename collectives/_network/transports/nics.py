"""Lists this node's network addresses, and tests whether other nodes' addresses are reachable."""

from __future__ import annotations

import ctypes
import ipaddress
import os
import selectors
import socket
import sys
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from ..._protocol.description import digest
from ..._runtime.node import boot_id

TIMED_OUT = "no response"

_IFF_RUNNING = 0x40
# Offset and length of the address field in sockaddr_in and sockaddr_in6.
_ADDRESS_FIELDS = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
_RETRANSMIT_SECONDS = 1.0  # TCP retransmits a lost connection request after this long.


class InterfaceAddress(NamedTuple):
    """One of this node's IP addresses, and the name of its network interface."""

    interface: str
    address: str


class SocketAddress(NamedTuple):
    """A listening socket's IP address and port."""

    address: str
    port: int


class _Ifaddrs(ctypes.Structure):
    """The first few fields of ``struct ifaddrs``. See getifaddrs(3)."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    )


def family_of(address: str) -> socket.AddressFamily:
    """Return the family of an IP address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def is_loopback(address: str) -> bool:
    """Return whether an IP address is only reachable from the same node."""
    return address.startswith(("127.", "::ffff:127.")) or address == "::1"


def is_local(address: str) -> bool:
    """Return whether this node can listen on an IP address."""
    with suppress(OSError), socket.socket(family_of(address)) as probe:
        probe.bind((address, 0))
        return True
    return False


def source_address(destination: str) -> str | None:
    """Return this node's source address for reaching ``destination``, if there's a route."""
    with suppress(OSError), socket.socket(family_of(destination), socket.SOCK_DGRAM) as probe:
        probe.connect((destination, 1))  # Connecting a UDP socket doesn't send anything.
        return str(probe.getsockname()[0])
    return None


def list_addresses(*, with_link_local: bool = False) -> list[InterfaceAddress]:
    """Return the addresses of all running interfaces. Returns an empty list except on Linux.

    Args:
        with_link_local: Whether to include link-local IPv6 addresses such as ``fe80::1%eth0``. gloo
            can only use them if the interface has the same index on all nodes.
    """
    if sys.platform != "linux":
        return []
    libc = ctypes.CDLL(None)
    first = ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(first)) != 0:  # A sandbox may forbid it.
        return []
    found = []
    try:
        pointer = first.value
        while pointer:
            entry = _Ifaddrs.from_address(pointer)
            address = _read_address(entry)
            if address:
                name = os.fsdecode(entry.name)
                found.append(InterfaceAddress(name, address))
            pointer = entry.next
    finally:
        libc.freeifaddrs(first)
    if with_link_local:
        return found
    return [entry for entry in found if "%" not in entry.address]


def _read_address(entry: _Ifaddrs) -> str | None:
    is_running = entry.flags & _IFF_RUNNING
    if not entry.address or not is_running:
        return None
    family = ctypes.c_ushort.from_address(entry.address).value
    if family not in _ADDRESS_FIELDS:
        return None
    offset, length = _ADDRESS_FIELDS[socket.AddressFamily(family)]
    packed = ctypes.string_at(entry.address + offset, length)
    address = ipaddress.ip_address(packed)
    if address.version == 6 and address.is_link_local:
        return f"{address}%{os.fsdecode(entry.name)}"
    return str(address)


def network_identity() -> str:
    """Return an ID that's the same for all processes that share a loopback interface."""
    try:
        namespace = Path("/proc/self/ns/net").stat().st_ino
    except OSError:
        namespace = 0
    # Include the addresses, since they're all that distinguishes VMs restored from the same
    # snapshot. Sort them because gVisor may list them in a different order each time.
    facts = (boot_id(), namespace, sorted(list_addresses()))
    return f"{digest(facts):016x}"


def listen(addresses: Iterable[str], sockets: ExitStack) -> list[SocketAddress]:
    """Listen on a free port at each address until ``sockets`` is closed.

    The kernel completes the handshake for :func:`probe`, so we never accept or read a connection.
    """
    endpoints = []
    for address in addresses:
        with suppress(OSError):  # The address may have been removed since it was listed.
            server = socket.create_server((address, 0), family=family_of(address))
            sockets.enter_context(server)
            port = server.getsockname()[1]
            endpoints.append(SocketAddress(address, port))
    return endpoints


def probe(
    endpoints: Sequence[SocketAddress], timeout: float, *, needs_one: bool = False
) -> dict[SocketAddress, str]:
    """Connect to endpoints on other nodes concurrently, and return the reason for each failure.

    Args:
        endpoints: The endpoints to connect to.
        timeout: The timeout in seconds.
        needs_one: Whether to stop early once a connection succeeds. The remaining endpoints still
            get enough time for one retransmission and a few more round trips.
    """
    local_addresses = {entry.address for entry in list_addresses()}
    failures = {}
    start = time.monotonic()
    deadline = start + timeout
    with ExitStack() as sockets, selectors.DefaultSelector() as pending:
        for endpoint in endpoints:
            failure = _check_remote(endpoint, local_addresses)
            if failure:
                failures[endpoint] = failure
                continue
            try:
                client = _start_connecting(endpoint, sockets)
            except OSError as error:
                failures[endpoint] = error.strerror or str(error)
                continue
            pending.register(client, selectors.EVENT_WRITE, data=(client, endpoint))

        while pending.get_map() and time.monotonic() < deadline:
            for key, _ in pending.select(deadline - time.monotonic()):
                client, endpoint = key.data
                pending.unregister(client)
                error_code = client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if error_code:
                    failures[endpoint] = os.strerror(error_code)
                elif needs_one:
                    round_trip = time.monotonic() - start
                    grace = 1.2 * _RETRANSMIT_SECONDS + 4 * round_trip
                    deadline = min(deadline, start + grace)

        for key in pending.get_map().values():
            _, endpoint = key.data
            failures[endpoint] = TIMED_OUT
    return failures


def _check_remote(endpoint: SocketAddress, local_addresses: Collection[str]) -> str:
    """Return why an endpoint can't be used to reach another node, or "" if it might work."""
    try:
        address = ipaddress.ip_address(endpoint.address)
    except ValueError:
        return "not an IP address"
    if "%" in endpoint.address:  # A scope ID refers to an interface on the other node.
        return "not a global address"
    if not 0 < endpoint.port < 2**16:
        return "not a valid port"
    # We'd just be connecting to ourselves. For example, docker0 is 172.17.0.1 on every node.
    if address.is_loopback or endpoint.address in local_addresses:
        return "both nodes have this address"
    return ""


def _start_connecting(endpoint: SocketAddress, sockets: ExitStack) -> socket.socket:
    client = sockets.enter_context(socket.socket(family_of(endpoint.address)))
    client.settimeout(0)
    with suppress(BlockingIOError):
        client.connect(endpoint)
    return client
