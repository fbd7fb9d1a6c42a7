"""Tests of the choice of gloo's address on imagined hosts. tests/hosts has real networks."""

from __future__ import annotations

import socket
import sys
import threading
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import pytest
import torch.distributed as dist
from torch.distributed import HashStore, PrefixStore  # type: ignore[attr-defined]

from collectives.transport import address, interfaces
from collectives.transport.address import AddressSearch, Offer, assign_addresses
from collectives.transport.interfaces import Endpoint, InterfaceAddress

HOST = [
    InterfaceAddress("lo", "127.0.0.1"),
    InterfaceAddress("docker0", "172.17.0.1"),
    InterfaceAddress("eth1", "10.1.0.1"),
    InterfaceAddress("eth10", "10.10.0.1"),
    InterfaceAddress("ib0", "fd00::1"),
]
EVERYTHING = ["10.1.0.1", "10.10.0.1", "fd00::1", "172.17.0.1"]


@pytest.fixture(autouse=True)
def no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)


# ---- the candidates of one host ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("gloo", "nccl", "expected"),
    [
        ("", "", EVERYTHING),
        ("eth1", "ib", ["10.1.0.1"]),
        ("missing0,ib0,eth1", "", ["fd00::1", "10.1.0.1"]),
        ("missing0", "ib", ["fd00::1"]),
        ("lo", "", EVERYTHING),
        ("", "eth1", ["10.1.0.1", "10.10.0.1"]),
        ("", "=eth1", ["10.1.0.1"]),
        ("", "=eth1:5000,ib0", ["10.1.0.1", "fd00::1"]),
        ("", "^docker,eth", ["fd00::1"]),
        ("", "^=docker0,eth1", ["10.10.0.1", "fd00::1"]),
        ("", "missing", EVERYTHING),
    ],
)
def test_variables_restrict_the_candidates(
    gloo: str, nccl: str, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interfaces, "list_addresses", lambda: HOST)
    monkeypatch.setattr(address, "hostname_address", lambda: "127.0.1.1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", gloo)
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", nccl)
    assert address.list_candidates(HashStore()) == expected


def test_hostname_and_route_to_the_store_come_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interfaces, "list_addresses", lambda: HOST)
    monkeypatch.setattr(address, "hostname_address", lambda: "fd00::1")
    monkeypatch.setattr(interfaces, "source_address", {"127.0.0.1": "10.10.0.1"}.get)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True)  # type: ignore[attr-defined]
    candidates = address.list_candidates(PrefixStore("outer", PrefixStore("inner", store)))
    assert candidates == ["fd00::1", "10.10.0.1", "10.1.0.1", "172.17.0.1"]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems use the default of torch")
def test_addresses_of_this_machine_are_listed() -> None:
    assert InterfaceAddress("lo", "127.0.0.1") in interfaces.list_addresses()


@pytest.mark.parametrize(
    "endpoint",
    [Endpoint("127.0.0.1", 80), Endpoint("example.invalid", 80), Endpoint("::1", 1 << 16)],
)
def test_probe_opens_no_socket_for_an_endpoint_that_is_not_remote(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(socket, "socket")
    assert list(interfaces.probe([endpoint], timeout=1)) == [endpoint]


# ---- the decision --------------------------------------------------------------------------------


def test_all_ranks_get_one_family() -> None:
    offers = [Offer("a", ["fd00::1", "10.0.0.1"], {}), Offer("b", ["10.0.0.2"], {})]
    assert assign_addresses(offers) == ["10.0.0.1", "10.0.0.2"]


@pytest.mark.parametrize(
    ("candidates", "message"),
    [
        ([], "the host of rank 1 has no address"),
        (["10.0.0.2"], "rank 0 has fd00::1, but rank 1 has 10.0.0.2"),
    ],
)
def test_impossible_assignment_names_the_rank(candidates: list[str], message: str) -> None:
    with pytest.raises(LookupError, match=message):
        assign_addresses([Offer("a", ["fd00::1"], {}), Offer("b", candidates, {})])


def search_on(
    hosts: Sequence[int], dead_network: str, monkeypatch: pytest.MonkeyPatch
) -> tuple[list[str], list[str]]:
    """Search with one rank per entry. Return their addresses, and all that were listened on."""
    this = threading.local()
    opened: list[str] = []
    store = HashStore()

    def listen(addresses: Iterable[str], _: ExitStack) -> list[Endpoint]:
        opened.extend(addresses)
        return [Endpoint(x, 1) for x in addresses]

    def probe(endpoints: Sequence[Endpoint], *_: object, **__: object) -> dict[Endpoint, str]:
        return {x: "no answer" for x in endpoints if x.address.startswith(dead_network)}

    def run(rank: int) -> str:
        this.host = hosts[rank]
        return AddressSearch(store, rank=rank, size=len(hosts), timeout=60).run()

    monkeypatch.setattr(interfaces, "listen", listen)
    monkeypatch.setattr(interfaces, "probe", probe)
    monkeypatch.setattr(interfaces, "network_identity", lambda: str(this.host))
    monkeypatch.setattr(
        address, "list_candidates", lambda _: [f"10.0.0.{this.host}", f"10.1.0.{this.host}"]
    )
    with ThreadPoolExecutor(len(hosts)) as pool:
        return list(pool.map(run, range(len(hosts)))), opened


@pytest.mark.parametrize("hosts", [[1, 2], [1, 1, 1, 2, 2, 2], [1, 2, 3, 1, 2]], ids=str)
@pytest.mark.parametrize(
    ("dead_network", "chosen"), [("10.0.", "10.1.0"), ("10.1.", "10.0.0"), ("10.", "10.0.0")]
)
def test_search_skips_a_network_that_does_not_connect(
    hosts: list[int], dead_network: str, chosen: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses, _ = search_on(hosts, dead_network, monkeypatch)
    assert addresses == [f"{chosen}.{host}" for host in hosts]


@pytest.mark.parametrize("size", [1, 2, 3])
def test_one_host_opens_no_external_port(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    assert search_on([1] * size, "none", monkeypatch) == (["127.0.0.1"] * size, [])


@pytest.mark.parametrize("decision", ["[", "7", '["0.0.0.0", ""]'])
def test_malformed_decision_is_rejected(decision: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interfaces, "network_identity", lambda: "here")
    monkeypatch.setattr(address, "list_candidates", lambda _: ["10.0.0.2"])
    store = HashStore()
    store.set("address/host/0", '"here"')
    store.set("address/decision/1", decision)
    with pytest.raises(RuntimeError, match=r"\(rank 1 of 2\) is malformed"):
        AddressSearch(store, rank=1, size=2, timeout=60).run()


def test_search_times_out_without_its_peer() -> None:
    with pytest.raises(RuntimeError, match="timeout"):
        AddressSearch(HashStore(), rank=0, size=2, timeout=0.1).run()


# ---- the device ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("platform", "backends", "variable", "expected"),
    [
        ("linux", "cpu:gloo,cuda:gloo", "", mock.call.create_default_device(lazy_init=False)),
        (
            "linux",
            "cpu:gloo,cuda:nccl",
            "b,a",
            mock.call.create_device(interface="b", lazy_init=False),
        ),
        ("linux", "cuda:nccl", "", mock.call.create_device(hostname="127.0.0.1", lazy_init=False)),
        ("darwin", "cpu:mpi", "", mock.call.create_default_device(lazy_init=False)),
        ("win32", "cuda:nccl", "", mock.call.create_default_device(lazy_init=False)),
    ],
)
def test_gloo_groups_and_other_systems_keep_the_default(
    platform: str, backends: str, variable: str, expected: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    gloo = mock.Mock()
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", variable)
    monkeypatch.setattr(address, "sys", SimpleNamespace(platform=platform))
    monkeypatch.setattr(dist, "get_backend_config", lambda _: backends)
    monkeypatch.setattr(dist, "ProcessGroupGloo", gloo)
    group = mock.Mock(rank=lambda: 0, size=lambda: 2)
    address.create_device(group, HashStore(), is_one_host=True, lazy=False, timeout=1)
    assert gloo.mock_calls == [expected]
