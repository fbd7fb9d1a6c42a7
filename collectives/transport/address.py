"""Chooses the address on which the private gloo backend listens.

torch's gloo uses the interface in ``GLOO_SOCKET_IFNAME``, or else the address of the hostname. If
the user's group has a gloo backend, that choice is known to work, and it is kept.

NCCL ignores the hostname, which Debian and Ubuntu resolve to 127.0.1.1. The ranks of any other
group therefore search for their addresses:

1. Each rank lists its candidates, with the most promising one first.
2. Where rank ``r`` and rank ``r + 1`` are on different hosts, each tries to connect to the
   candidates of the other. This rules out interfaces such as docker0.
3. Rank 0 gives each rank its first remaining candidate, in an address family that all ranks have.

If all ranks are on one host, they use the loopback interface, and no other port is ever opened.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import torch.distributed as dist
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]  # not in __all__

from ..utils import records
from ..utils.reporting import RankAndSize, at_rank
from . import interfaces
from .interfaces import Endpoint, InterfaceAddress, family_of, is_loopback

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

T = TypeVar("T")

_log = logging.getLogger("collectives")

_MAX_CANDIDATES = 16
_MAX_PROBE_SECONDS = 10.0
# The prefixes of interfaces that rarely lead to another host.
_VIRTUAL_INTERFACES = ("docker", "br-", "virbr", "veth", "cni", "lxc", "lxd", "podman")


class Offer(NamedTuple):
    """What a rank tells rank 0.

    Args:
        host: The :func:`~.interfaces.network_identity` of the rank.
        candidates: The addresses on which it could listen, with the best one first.
        unreachable: The addresses that it could not connect to, by the identity of their host.
    """

    host: str
    candidates: list[str]
    unreachable: Mapping[str, list[str]]


def create_device(
    group: ProcessGroup, store: Store, *, is_one_host: bool, lazy: bool, timeout: float
) -> object:
    """Return the gloo device for a private backend of ``group``. All its ranks must call this.

    Args:
        group: The user's process group.
        store: A store shared by the ranks of the group, which no other thread uses.
        is_one_host: Whether all ranks are already known to be on this host.
        lazy: Whether the device connects each pair of ranks on first use.
        timeout: The timeout in seconds.

    Raises:
        RuntimeError: There is no suitable address, or a rank did not take part in time.
    """
    gloo = dist.ProcessGroupGloo
    search = AddressSearch(store, rank=group.rank(), size=group.size(), timeout=timeout)
    if _keeps_torch_default(group, search, is_one_host=is_one_host):
        if names := gloo_interfaces():
            return gloo.create_device(interface=names[0], lazy_init=lazy)
        return gloo.create_default_device(lazy_init=lazy)
    address = _one_host_address() if is_one_host else search.run()
    return gloo.create_device(hostname=address, lazy_init=lazy)


def _keeps_torch_default(group: ProcessGroup, search: AddressSearch, *, is_one_host: bool) -> bool:
    """Return whether to choose as ``init_process_group`` does. All ranks get the same answer."""
    if sys.platform != "linux":
        return True
    if "cpu:gloo" not in dist.get_backend_config(group).split(","):
        return False
    if is_one_host:
        return True
    # A group that works between hosts cannot be on the loopback interface. If that is the default,
    # the script has set GLOO_SOCKET_IFNAME only for a while, or the group has not connected yet.
    if group.rank() == 0:
        is_usable = bool(gloo_interfaces()) or not is_loopback(hostname_address() or "127.0.0.1")
        search.publish("keeps default", is_usable)
        return is_usable
    return search.read(bool, "keeps default")


# ---- the addresses of this host ------------------------------------------------------------------


def gloo_interfaces() -> list[str]:
    """Return the names in ``GLOO_SOCKET_IFNAME``."""
    value = os.environ.get("GLOO_SOCKET_IFNAME", "")
    if len(value) < 2:  # torch ignores such a value.
        return []
    return [name for name in value.split(",") if name]


def hostname_address() -> str | None:
    """Return the first address of the hostname that belongs to this host, as torch does."""
    addresses = interfaces.resolve(socket.gethostname())
    return next(filter(interfaces.is_local, addresses), None)


def select_like_nccl(entries: Sequence[InterfaceAddress], value: str) -> list[InterfaceAddress]:
    """Return the entries that a value of ``NCCL_SOCKET_IFNAME`` selects.

    The value is a list of prefixes, such as ``eth,ib``. After ``=``, they are complete names. A
    leading ``^`` selects all other interfaces. NCCL ignores a port, as in ``eth0:5000``.
    """
    is_inverted = value.startswith("^")
    value = value.removeprefix("^")
    is_exact = value.startswith("=")
    value = value.removeprefix("=")
    patterns = tuple(item.partition(":")[0] for item in value.split(",") if item)

    def matches(name: str) -> bool:
        return name in patterns if is_exact else name.startswith(patterns)

    return [entry for entry in entries if matches(entry.interface) != is_inverted]


def external_addresses(store: Store) -> list[InterfaceAddress]:
    """Return the addresses that other hosts might reach, with the most promising one first."""
    preferred = [hostname_address(), *_sources_of_routes_to(store)]

    def order(entry: InterfaceAddress) -> tuple[int, bool]:
        is_virtual = entry.interface.startswith(_VIRTUAL_INTERFACES)
        if entry.address in preferred:
            return preferred.index(entry.address), is_virtual
        return len(preferred), is_virtual

    entries = [entry for entry in interfaces.list_addresses() if not is_loopback(entry.address)]
    return sorted(entries, key=order)


def list_candidates(store: Store) -> list[str]:
    """Return the external addresses that the socket variables allow, with the best one first.

    A variable that allows none is skipped, because it did not keep the user's group from starting.
    """
    entries = external_addresses(store)
    for_gloo = _select_by_names(entries, gloo_interfaces())
    for_nccl = select_like_nccl(entries, os.environ.get("NCCL_SOCKET_IFNAME", ""))
    allowed = for_gloo or for_nccl or entries
    return [entry.address for entry in allowed[:_MAX_CANDIDATES]]


def _select_by_names(
    entries: Sequence[InterfaceAddress], names: Sequence[str]
) -> list[InterfaceAddress]:
    return [entry for name in names for entry in entries if entry.interface == name]


def _sources_of_routes_to(store: Store) -> list[str | None]:
    """Return the addresses from which this host reaches a ``TCPStore``."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    if not isinstance(store, dist.TCPStore):  # type: ignore[attr-defined]  # not in __all__
        return []
    return [interfaces.source_address(address) for address in interfaces.resolve(store.host)]


def _one_host_address() -> str:
    return "127.0.0.1" if interfaces.is_local("127.0.0.1") else "::1"


# ---- the search ----------------------------------------------------------------------------------


class AddressSearch:
    """One rank's side of the search. Only rank 0 has work that grows with the number of ranks.

    Args:
        store: A store shared by all ranks.
        rank: The rank of this process.
        size: The number of ranks.
        timeout: The timeout of the whole search, in seconds.
    """

    def __init__(self, store: Store, *, rank: int, size: int, timeout: float) -> None:
        self._store = PrefixStore("address", store)
        self._rank = rank
        self._size = size
        self._here = at_rank(RankAndSize(rank, size))
        self._deadline = time.monotonic() + timeout
        self._probe_seconds = min(_MAX_PROBE_SECONDS, timeout / 4)

    def run(self) -> str:
        """Return the address of this rank.

        Raises:
            RuntimeError: There is no suitable address, or a rank did not take part in time.
        """
        host = interfaces.network_identity()
        self.publish(f"host/{self._rank}", host)
        neighbors = self._find_remote_neighbors(host)
        candidates = list_candidates(self._store)

        with ExitStack() as sockets:
            if neighbors:
                has_choice = len(candidates) > 1
                endpoints = interfaces.listen(candidates, sockets) if has_choice else []
                self.publish(f"endpoints/{self._rank}", endpoints)
            offer = Offer(host, candidates, unreachable=self._probe(neighbors))
            self.publish(f"offer/{self._rank}", offer)
            if self._rank == 0:
                self._decide()
            address, problem = self.read(tuple[str, str], f"decision/{self._rank}")

        if problem:
            raise RuntimeError(problem)
        if not address:
            return _one_host_address()
        if address not in candidates:
            what = f"the address from rank 0 {self._here}"
            raise records.malformed(what, address.encode(), f"expected one of {candidates}")
        self._warn_if_variable_is_ignored(address)
        return address

    def publish(self, key: str, record: object) -> None:
        """Make a record available to the other ranks."""
        self._store.set(key, records.encode(record).decode())

    def read(self, kind: type[T], key: str) -> T:
        """Wait for a record of another rank, and return it."""
        (record,) = self._read_all(kind, [key])
        return record

    def _read_all(self, kind: type[T], keys: list[str]) -> list[T]:
        seconds = max(0.001, self._deadline - time.monotonic())  # A store treats 0 as no timeout.
        self._store.wait(keys, timedelta(seconds=seconds))
        values = self._store.multi_get(keys)
        return [
            records.parse(kind, value, f"the record address/{key} {self._here}")
            for key, value in zip(keys, values, strict=True)
        ]

    def _find_remote_neighbors(self, own_host: str) -> dict[int, str]:
        """Map the previous and the next rank to their hosts, unless that is this host."""
        ranks = sorted({(self._rank - 1) % self._size, (self._rank + 1) % self._size})
        hosts = self._read_all(str, [f"host/{rank}" for rank in ranks])
        return {rank: host for rank, host in zip(ranks, hosts, strict=True) if host != own_host}

    def _probe(self, neighbors: Mapping[int, str]) -> dict[str, list[str]]:
        unreachable = defaultdict[str, list[str]](list)
        for rank, host in neighbors.items():
            endpoints = self.read(list[Endpoint], f"endpoints/{rank}")[:_MAX_CANDIDATES]
            failures = interfaces.probe(endpoints, self._probe_seconds, needs_one=True)
            # If all fail, nothing is known. gloo may still connect in the other direction.
            if len(failures) < len(endpoints):
                unreachable[host] += [endpoint.address for endpoint in failures]
        return unreachable

    def _decide(self) -> None:
        """Publish an address or a problem for each rank. An empty address stands for one host."""
        ranks = range(self._size)
        offers = self._read_all(Offer, [f"offer/{rank}" for rank in ranks])
        try:
            decisions = [(address, "") for address in assign_addresses(offers)]
        except LookupError as error:
            decisions = [("", str(error))] * self._size
        for rank, decision in enumerate(decisions):
            self.publish(f"decision/{rank}", decision)

    def _warn_if_variable_is_ignored(self, address: str) -> None:
        names = gloo_interfaces()
        entries = _select_by_names(interfaces.list_addresses(), names)
        if names and address not in [entry.address for entry in entries]:
            _log.warning(
                "GLOO_SOCKET_IFNAME=%s names no interface that other hosts can reach, so gloo"
                " listens on %s instead %s. Correct the variable or unset it.",
                ",".join(names),
                address,
                self._here,
            )


def assign_addresses(offers: Sequence[Offer]) -> list[str]:
    """Return the address of each rank, or empty strings if all ranks are on one host.

    Raises:
        LookupError: A rank has no address, or the ranks have no address family in common.
    """
    if len({offer.host for offer in offers}) == 1:
        return [""] * len(offers)

    unreachable = defaultdict[str, set[str]](set)
    for rank, offer in enumerate(offers):
        if not offer.candidates:
            raise LookupError(f"the host of rank {rank} has no address that other hosts can reach")
        for host, addresses in offer.unreachable.items():
            unreachable[host].update(addresses)

    usable = []
    for offer in offers:
        reachable = [a for a in offer.candidates if a not in unreachable[offer.host]]
        usable.append(reachable or offer.candidates)

    # gloo cannot connect an IPv4 address to an IPv6 address.
    families = [family_of(address) for address in usable[0]]
    for family in families:
        in_family = [[a for a in addresses if family_of(a) == family] for addresses in usable]
        if all(in_family):
            return [addresses[0] for addresses in in_family]
    has_family = [families[0] in map(family_of, addresses) for addresses in usable]
    rank = has_family.index(False)
    raise LookupError(
        f"the ranks have no address family in common: rank 0 has {', '.join(usable[0])}, but rank"
        f" {rank} has {', '.join(usable[rank])}"
    )
