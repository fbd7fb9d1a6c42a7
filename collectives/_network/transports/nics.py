"""Lists the network addresses of this node, and tests those of other nodes."""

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
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

TIMED_OUT = "no answer"

_IFF_RUNNING = 0x40
# The offset and the length of the address in a sockaddr_in and in a sockaddr_in6.
_ADDRESS_FIELDS = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
_RETRANSMIT_SECONDS = 1.0  # TCP repeats a lost connection request after this long.


class InterfaceAddress(NamedTuple):
    """An IP address of this node, and the name of its network interface."""

    interface: str
    address: str


class SocketAddress(NamedTuple):
    """The IP address and the port of a listening socket."""

    address: str
    port: int


class _Ifaddrs(ctypes.Structure):
    """The beginning of ``struct ifaddrs``, as described in getifaddrs(3)."""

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
    """Return whether an IP address can only be reached from its own node."""
    return address.startswith(("127.", "::ffff:127.")) or address == "::1"


def is_local(address: str) -> bool:
    """Return whether this node can listen on an IP address."""
    with suppress(OSError), socket.socket(family_of(address)) as probe:
        probe.bind((address, 0))
        return True
    return False


def resolve(name: str) -> list[str]:
    """Return the IP addresses of a host name, or an empty list if it does not resolve."""
    try:
        entries = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return [str(socket_address[0]) for *_, socket_address in entries]


def source_address(destination: str) -> str | None:
    """Return the address from which this node sends to an IP address, if it has a route."""
    with suppress(OSError), socket.socket(family_of(destination), socket.SOCK_DGRAM) as probe:
        probe.connect((destination, 1))  # This sends nothing.
        return str(probe.getsockname()[0])
    return None


def list_addresses(*, with_link_local: bool = False) -> list[InterfaceAddress]:
    """Return the addresses of all running interfaces, or an empty list on other systems than Linux.

    Args:
        with_link_local: Whether to include link-local IPv6 addresses, as in ``fe80::1%eth0``. gloo
            can use them only if the interface has the same number on all nodes.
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
    """Return an ID that is equal for the processes that share a loopback interface."""
    try:
        kernel = Path("/proc/sys/kernel/random/boot_id").read_text()
        namespace = Path("/proc/self/ns/net").stat().st_ino
    except OSError:
        kernel = socket.gethostname()
        namespace = 0
    # Virtual machines that were restored from one snapshot differ only in their addresses.
    # gVisor may list the addresses in another order each time.
    facts = (kernel, namespace, sorted(list_addresses()))
    return sha256(repr(facts).encode()).hexdigest()[:16]


def listen(addresses: Iterable[str], sockets: ExitStack) -> list[SocketAddress]:
    """Listen on a free port of each address, until ``sockets`` is closed.

    The kernel completes the connections of :func:`probe`. They are never accepted or read.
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
    """Connect to endpoints on other nodes, all at once, and return the reason for each failure.

    Args:
        endpoints: Where to connect.
        timeout: The timeout in seconds.
        needs_one: Whether to stop early after a success. The remaining endpoints then get the time
            for a lost packet and for a few more round trips.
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
    """Return why an endpoint from another rank cannot lead to its node, or an empty string."""
    try:
        address = ipaddress.ip_address(endpoint.address)
    except ValueError:
        return "not an IP address"
    if "%" in endpoint.address:  # A scope names an interface of the other node.
        return "not a global address"
    if not 0 < endpoint.port < 2**16:
        return "not a port"
    # The connection would stay on this node. For example, docker0 has 172.17.0.1 everywhere.
    if address.is_loopback or endpoint.address in local_addresses:
        return "both hosts have this address"
    return ""


def _start_connecting(endpoint: SocketAddress, sockets: ExitStack) -> socket.socket:
    client = sockets.enter_context(socket.socket(family_of(endpoint.address)))
    client.settimeout(0)
    with suppress(BlockingIOError):
        client.connect(endpoint)
    return client
