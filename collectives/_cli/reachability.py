"""Tests whether each rank can be reached at the address that gloo would use.

Each rank listens on that address as well as its other addresses, and its peers try connecting to
all of them. If only one of the other addresses works, the fix is to use that interface. If none of
them work, the cause is probably a firewall.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

from .._network.transports import nics
from .._network.transports.address import default_address, external_addresses, gloo_interfaces
from .._network.transports.nics import SocketAddress, family_of, is_loopback
from .finding import Finding

# Limits on how many sockets a rank opens at the same time.
_MAX_PEERS = 32
_MAX_ALTERNATIVES = 8


class Listener(NamedTuple):
    """A listening socket and the name of its interface."""

    endpoint: SocketAddress
    interface: str


class Network(NamedTuple):
    """The addresses that a rank is listening on.

    Args:
        node: The rank's :func:`~collectives._network.transports.nics.network_identity`.
        used: The listener on the address that gloo would use, if known.
        origin: Why gloo would use that address.
        alternatives: The listeners on other addresses, most promising first.
        ports: The port range that the OS picks gloo's ports from.
    """

    node: str
    used: Listener | None
    origin: str
    alternatives: list[Listener]
    ports: str


class ConnectionAttempt(NamedTuple):
    """The result of connecting to one peer.

    Args:
        peer: The peer's rank.
        failure: Why the peer's gloo address was unreachable, or an empty string on success.
        reachable_interfaces: Which of the peer's other interfaces were reachable.
    """

    peer: int
    failure: str
    reachable_interfaces: list[str]


def explain_default_address() -> tuple[str | None, str]:
    """Return the address that gloo uses by default, if known, and why it uses that one."""
    address = default_address()
    names = gloo_interfaces()
    if names:
        return address, f"GLOO_SOCKET_IFNAME selects {names[0]}"
    if address:
        return address, "the hostname resolves to it"
    return "127.0.0.1", "the hostname does not resolve to any of this node's addresses"


def start_listening(
    address: str | None, origin: str, store: Store, sockets: ExitStack, *, is_single_node: bool
) -> Network:
    """Listen on gloo's address (plus the others, if multi-node) until ``sockets`` is closed."""
    names = interface_names()

    def listen(addresses: list[str]) -> list[Listener]:
        endpoints = nics.listen(addresses, sockets)
        return [Listener(endpoint, names.get(endpoint.address, "")) for endpoint in endpoints]

    on_address = listen([address]) if address else []
    others = []
    if not is_single_node:
        selectable = _first_addresses(names) - {address}
        others = [x.address for x in external_addresses(store) if x.address in selectable]
    return Network(
        node=nics.network_identity(),
        used=on_address[0] if on_address else None,
        origin=origin,
        alternatives=listen(others[:_MAX_ALTERNATIVES]),
        ports=_ephemeral_ports(),
    )


def interface_names() -> dict[str, str]:
    """Map each of this node's addresses to the name of its interface."""
    return {entry.address: entry.interface for entry in nics.list_addresses()}


def _first_addresses(names: Mapping[str, str]) -> set[str]:
    """Return each interface's first address, the only one ``GLOO_SOCKET_IFNAME`` can select."""
    first_of_interface: dict[str, str] = {}
    for address, interface in names.items():
        first_of_interface.setdefault(interface, address)
    return set(first_of_interface.values())


def peers_to_try(rank: int, size: int) -> list[int]:
    """Return the ranks to connect to: all others, or just the next few in a large job."""
    count = min(size - 1, _MAX_PEERS)
    distances = range(1, count + 1)
    return [(rank + distance) % size for distance in distances]


def try_peers(
    local: Network, peers: Mapping[int, Network], timeout: float
) -> list[ConnectionAttempt]:
    """Try connecting to each peer's listeners, giving up after ``timeout`` seconds."""
    endpoints = []
    for network in peers.values():
        if network.used is not None and network.node != local.node:
            listeners = [network.used, *network.alternatives]
            endpoints += [listener.endpoint for listener in listeners]
    failures = nics.probe(endpoints, timeout)

    attempts = []
    for rank, network in peers.items():
        if network.used is None:
            continue
        endpoint = network.used.endpoint
        if network.node == local.node:
            failure = try_connecting(endpoint.address, endpoint.port, timeout=1.0)
        else:
            failure = failures.get(endpoint, "")
        reachable = [x.interface for x in network.alternatives if x.endpoint not in failures]
        attempts.append(ConnectionAttempt(rank, failure, reachable))
    return attempts


def try_connecting(host: str, port: int, timeout: float) -> str:
    """Try connecting to a port. Return the reason it failed, or an empty string on success."""
    try:
        socket.create_connection((host, port), timeout).close()
    except TimeoutError:
        return nics.TIMED_OUT
    except OSError as error:
        return error.strerror or str(error)
    except OverflowError, UnicodeError:  # The endpoint may be untrusted input from the store.
        return "not a valid address and port"
    return ""


def wait_for_store(host: str, port: int, timeout: float) -> Finding | None:
    """Wait for the store to accept connections, and return a finding if it never does."""
    deadline = time.monotonic() + timeout
    while True:
        failure = try_connecting(host, port, timeout=min(timeout, 5.0))
        if not failure:
            return None
        if time.monotonic() > deadline:
            return Finding(
                f"rank 0's store cannot be reached at {host}, port {port} ({failure})",
                "check that rank 0 is running at MASTER_ADDR, and allow TCP connections to port"
                f" {port} in that node's firewall",
            )
        time.sleep(0.1)


def explain(network: Network, attempts: list[ConnectionAttempt]) -> Iterator[Finding]:
    """Explain why peers couldn't reach a rank, given their attempts to connect to it.

    The messages omit the rank's own address, so that ranks with the same problem are grouped under
    a single finding.
    """
    failures = {attempt.failure for attempt in attempts if attempt.failure}
    if network.used is None or not failures:
        return
    address = network.used.endpoint.address
    reasons = ", ".join(sorted(failures))
    working = _working_interface(network, attempts)
    use_interface = f"set GLOO_SOCKET_IFNAME={working}"
    open_ports = (
        f"allow TCP connections between the nodes on ports {network.ports}. To open fewer ports,"
        ' run `sysctl -w net.ipv4.ip_local_port_range="40000 41000"` on every node and allow only'
        " that range"
    )

    if is_loopback(address):
        message = f"other nodes cannot reach {address}, which gloo uses because {network.origin}"
        if working is not None:
            yield Finding(message, use_interface)
            return
        yield Finding(message, _guess_interface(network))
        if network.alternatives:
            message = "none of the node's other addresses accepts connections from all peers either"
            yield Finding(f"{message}, which points to a firewall", open_ports)
    elif working is not None:
        message = (
            f"some peers cannot reach {network.used.interface}'s address ({reasons}), which"
            f" gloo uses because {network.origin}"
        )
        yield Finding(message, use_interface)
    else:
        message = (
            "all ranks can reach the store, but some cannot connect to gloo on"
            f" {network.used.interface} ({reasons}). gloo listens on a random port, which a"
            " firewall is probably blocking"
        )
        yield Finding(message, open_ports)


def check_families(networks: Mapping[int, Network]) -> Iterator[Finding]:
    """Check that gloo would use IPv4 on all ranks, or IPv6 on all ranks."""
    examples: dict[socket.AddressFamily, str] = {}
    for rank, network in networks.items():
        if network.used is None:
            continue
        address = network.used.endpoint.address
        if not is_loopback(address):
            examples.setdefault(family_of(address), f"{address} on rank {rank}")
    if len(examples) > 1:
        yield Finding(
            f"gloo cannot mix IPv4 and IPv6, but it uses {' and '.join(examples.values())}",
            "set GLOO_SOCKET_IFNAME to an interface that has the same kind of address on all nodes",
        )


def _working_interface(network: Network, attempts: list[ConnectionAttempt]) -> str | None:
    """Return the rank's first alternative interface that all of its peers could reach."""
    for listener in network.alternatives:
        name = listener.interface
        if all(name in attempt.reachable_interfaces for attempt in attempts):
            return name
    return None


def _guess_interface(network: Network) -> str:
    if not network.alternatives:
        return "set GLOO_SOCKET_IFNAME to the interface that connects the nodes"
    return f"set GLOO_SOCKET_IFNAME={network.alternatives[0].interface}"


def _ephemeral_ports() -> str:
    with suppress(OSError):
        setting = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text()
        return "-".join(setting.split())
    return "49152-65535"  # The default on macOS and Windows.
