"""A group's first exchange, in real processes. ``tests/hosts`` does this on multiple nodes."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._network import connection, rendezvous
from collectives._network.exit_barrier import ExitBarrier
from collectives._network.transports import address, intra_node_setup, nics
from collectives._network.transports.host import HostTransport
from collectives._utils.reporting import MAX_WARNING_RANKS
from collectives.errors import ExchangeTimeout, PeerLost
from tests.support.systems import needs_linux

pytestmark = needs_linux("a private gloo backend")


def check_all_gather(timeout: float = 20) -> None:
    ring = Exchange(Ring, RawDDPAdapter(), timeout=timeout)
    assert ring.all_gather(torch.tensor([ring.rank])).tolist() == list(range(ring.size))


def pretend_to_be_on_node(node: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the ranks search for addresses as if they were on multiple nodes, but use loopback."""
    candidates = address.Candidates(["127.0.0.1"], [])
    monkeypatch.setattr(rendezvous, "node_identity", lambda: f"node {node}")
    monkeypatch.setattr(nics, "network_identity", lambda: f"node {node}")
    monkeypatch.setattr(address, "list_candidates", lambda *_, **__: candidates)


@contextmanager
def warnings_in(path: Path) -> Iterator[None]:
    """Append this rank's warnings to a file that all ranks share."""
    handler = logging.FileHandler(path)
    logging.getLogger("collectives").addHandler(handler)
    try:
        yield
    finally:
        handler.close()


def wait_for_text(path: Path, text: str) -> None:
    while text not in path.read_text():
        time.sleep(0.02)


@pytest.mark.ranks(4)
def test_tests_use_the_path_in_their_id(connection_path: str) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    ring.shift(torch.ones(1))
    transport = ring._endpoint.communicator.connection.host_transport
    assert isinstance(transport, HostTransport)
    assert len(transport.links.peers) == {"full_mesh": 3, "pairwise": 2}[connection_path]


# ---- warnings ------------------------------------------------------------------------------------


@pytest.mark.ranks(5)
def test_any_rank_warns_if_it_makes_the_first_exchange_alone(
    rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "WARN_AFTER", 0.05)
    with warnings_in(tmp_path / "log"):
        if rank != 2:
            wait_for_text(tmp_path / "log", "rank 2 has waited 0 s of 20 s for rank 0.")
        check_all_gather()


@pytest.mark.slow
@pytest.mark.parametrize("late", [0, 7])
@pytest.mark.ranks(8)
def test_only_a_few_ranks_warn_about_a_late_rank(
    rank: int, late: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "WARN_AFTER", 1.0)
    with warnings_in(tmp_path / "log"):
        dist.barrier()
        if rank == late:
            wait_for_text(tmp_path / "log", f"for rank {late}.")
            time.sleep(0.5)
        check_all_gather()
    assert (tmp_path / "log").read_text().count("has waited") <= MAX_WARNING_RANKS + 1


@pytest.mark.sample("ranks=6-2-pairwise")
@pytest.mark.parametrize("affected", ["2", "012345"])
@pytest.mark.ranks(6)
def test_ignored_gloo_variable_is_logged_by_a_few_of_the_ranks_that_set_it(
    rank: int, affected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_to_be_on_node(rank, monkeypatch)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "missing0" if str(rank) in affected else "")
    with warnings_in(tmp_path / "log"):
        check_all_gather()
    count = (tmp_path / "log").read_text().count("missing0 doesn't name an interface")
    assert count == min(len(affected), MAX_WARNING_RANKS)


@pytest.mark.connection_paths("full_mesh")  # This only uses the store.
@pytest.mark.parametrize("early", ["3", "123456"])
@pytest.mark.ranks(7)
def test_a_few_of_the_ranks_that_stop_waiting_at_the_end_say_so(
    rank: int, early: str, tmp_path: Path
) -> None:
    with warnings_in(tmp_path / "log"):
        if str(rank) in early:
            ExitBarrier(hosts_store=False).wait(timeout=0.05, connections=[])
        dist.barrier()
    count = (tmp_path / "log").read_text().count("another rank did not finish")
    assert count == min(len(early), MAX_WARNING_RANKS)


# ---- settings and sandboxes ----------------------------------------------------------------------


@pytest.mark.sample("ranks=5-1-pairwise")
@pytest.mark.parametrize("value", ["1", "True"])
@pytest.mark.ranks(5)
def test_gloo_may_identify_connections_by_rank(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_ENABLE_RANK_AS_SEQUENCE_NUMBER", value)
    monkeypatch.setenv("COLLECTIVES_SAME_NODE", "0")
    check_all_gather()


@pytest.mark.ranks(3)
def test_sandbox_may_forbid_optional_system_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    forbidden = mock.Mock(side_effect=PermissionError)
    monkeypatch.setattr(os, "sched_setscheduler", forbidden)
    monkeypatch.setattr(intra_node_setup, "_new_socket", forbidden)
    monkeypatch.setattr(nics, "list_addresses", lambda **_: [])
    check_all_gather()


@pytest.mark.ranks(4)
def test_gloo_only_prints_in_the_versions_that_the_docs_list(
    connection_path: str, tmp_path: Path, rank: int
) -> None:
    log = tmp_path / f"{rank}.log"
    with log.open("w") as file:
        os.dup2(file.fileno(), 1)
    check_all_gather()
    backends = {"full_mesh": 1, "pairwise": 3}[connection_path]
    assert log.read_text().count("[Gloo]") == (backends if torch.__version__ < "2.11" else 0)


# ---- ranks that die ------------------------------------------------------------------------------


def die(*_: Any, **__: Any) -> None:
    os._exit(0)


STEPS = {
    "Unix sockets": (HostTransport, "open"),
    "address search": (address, "choose_address"),
    "gloo": (dist.ProcessGroupGloo, "create_device"),
}


@pytest.mark.sample("ranks=6-address search-2-pairwise", "ranks=6-gloo-6-full_mesh")
@pytest.mark.parametrize("ranks_per_node", [1, 2, 6])
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.ranks(6)
def test_timeout_names_the_rank_that_died_before_publishing_an_address(
    rank: int, step: str, ranks_per_node: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Most ranks are waiting for a rank that's alive, but that is itself waiting."""
    pretend_to_be_on_node(rank // ranks_per_node, monkeypatch)
    open_host = connection.Connection._open_host

    def open_with_short_timeout(self: Any, host: Any, result: Any, _timeout: float) -> None:
        dist.barrier()
        open_host(self, host, result, 2.0)

    monkeypatch.setattr(connection.Connection, "_open_host", open_with_short_timeout)
    if rank == 3:
        monkeypatch.setattr(*STEPS[step], die)
    with pytest.raises((ExchangeTimeout, PeerLost)) as caught:
        check_all_gather()
    assert "timed out waiting for rank 3 while the ranks" in str(caught.value)
