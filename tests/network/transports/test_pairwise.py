"""How the ranks of a large job connect. ``tests/faults/table.py`` covers ranks that exit."""

from __future__ import annotations

import gc
import os
import resource
import select
import signal
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._network.transports import gloo, host, pairwise
from collectives._network.transports.links import Links
from collectives._network.transports.nics import SocketAddress
from collectives._network.transports.pairwise import PairwiseBackend, _Message
from collectives._protocol.records import encode
from collectives._protocol.transport import ConnectionLostError, TransportTimeoutError
from collectives._runtime.timeouts import start_daemon
from collectives.errors import ContextError, ExchangeMismatch, ExchangeTimeout, PeerLost
from tests.support.connecting import run_at
from tests.support.systems import needs_linux

pytestmark = [needs_linux("pairwise connections"), pytest.mark.connection_paths("pairwise")]


@pytest.fixture(autouse=True)
def over_gloo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLLECTIVES_SAME_NODE", "0")


def started_ring(group: dist.ProcessGroup | None = None) -> Exchange:
    """Run one exchange. On 4 or 6 ranks, the ranks at distance 2 aren't connected afterward."""
    ring = Exchange(Ring, RawDDPAdapter(group), timeout=20)
    assert ring.shift(torch.tensor(ring.rank)) == (ring.rank - 1) % ring.size
    return ring


def transport_of(ring: Exchange) -> Any:
    return ring._endpoint.communicator.connection.host_transport


def distances(ring: Exchange) -> list[int]:
    return sorted((peer - ring.rank) % ring.size for peer in transport_of(ring).links.peers)


@pytest.mark.ranks(6)
def test_other_pairs_connect_on_first_use() -> None:
    ring = started_ring()
    assert distances(ring) == [1, 3, 5]
    dist.barrier()
    assert ring.shift(torch.tensor(ring.rank), 2) == (ring.rank - 2) % 6
    assert distances(ring) == [1, 2, 3, 4, 5]


@pytest.mark.ranks(4)
def test_pair_connects_while_a_fork_holds_a_copy_of_the_socket() -> None:
    connect = socket.create_connection

    def connect_and_duplicate(*arguments: Any) -> socket.socket:
        sock = connect(*arguments)
        os.dup(sock.fileno())
        return sock

    mock.patch.object(socket, "create_connection", connect_and_duplicate).start()
    started_ring()


@pytest.mark.ranks(2)
def test_ranks_may_have_different_default_dtypes(rank: int) -> None:
    torch.set_default_dtype([torch.float32, torch.float64][rank])
    started_ring()


@pytest.mark.ranks(2)
def test_rank_that_exits_in_the_startup_barrier_is_named(rank: int) -> None:
    def exit_before_posting() -> None:
        dist.barrier()
        os._exit(0)

    wait = PairwiseBackend._wait_at_barrier

    def let_the_peer_exit(*arguments: Any) -> None:
        dist.barrier()
        wait(*arguments)

    if rank == 1:
        run_at("after connecting", exit_before_posting)
    else:
        mock.patch.object(PairwiseBackend, "_wait_at_barrier", let_the_peer_exit).start()
    with pytest.raises(PeerLost, match="rank 1 exited while the ranks were connecting"):
        started_ring()


@pytest.mark.ranks(2)
def test_rank_that_exits_before_the_startup_barrier_is_named(rank: int) -> None:
    def exit_once_both_are_connected() -> None:
        dist.barrier()
        os._exit(0)

    connect = PairwiseBackend.connect

    def connect_and_let_the_peer_exit(backend: PairwiseBackend, *arguments: Any) -> None:
        connect(backend, *arguments)
        dist.barrier()
        while not gloo.is_closed(backend, 1):
            time.sleep(0.01)

    if rank == 1:
        run_at("after connecting", exit_once_both_are_connected)
    else:
        mock.patch.object(PairwiseBackend, "connect", connect_and_let_the_peer_exit).start()
    with pytest.raises(PeerLost, match="rank 1 exited while the ranks were connecting"):
        started_ring()


@pytest.mark.parametrize("is_exiting", [True, False], ids=["exiting", "alive"])
@pytest.mark.ranks(4)
def test_gloo_error_is_blamed_on_a_peer_only_if_it_is_exiting(rank: int, is_exiting: bool) -> None:
    """The listener of a killed process can still take connections after gloo's socket is closed."""
    transport = transport_of(started_ring())
    if rank == 0:
        mock.patch.object(pairwise, "new_gloo_backend", side_effect=RuntimeError("closed")).start()
        expected = pytest.raises(ContextError, match="could not connect to rank 2 over gloo")
        if is_exiting:
            transport._pairwise._directory.listeners[2] = listen_until_probed()
            expected = pytest.raises(ConnectionLostError)
        with expected:
            transport.connect(2, time.monotonic() + 20)
    dist.barrier()


def listen_until_probed() -> SocketAddress:
    """Open a listener that closes once a connection is waiting, without accepting it."""
    listener, address = pairwise._listen("127.0.0.1", backlog=1)

    def close_once_probed() -> None:
        with listener:
            select.select([listener], [], [], 20)
            time.sleep(0.02)  # Let the prober's connect() return first.

    start_daemon(close_once_probed, "exiting-peer")
    return address


@pytest.mark.ranks(3)
def test_small_group_in_a_large_job_opens_no_store_connection(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, "MAX_FULL_MESH_SIZE", 2)
    monkeypatch.setattr(dist.PrefixStore, "clone", None)  # type: ignore[attr-defined]
    group = dist.new_group([1, 2])
    if rank > 0:
        started_ring(group)


@pytest.mark.ranks(4)
def test_late_peer_is_connected_and_diagnosed_as_in_a_small_job(rank: int) -> None:
    started_ring()
    impatient = Exchange(Ring, RawDDPAdapter(), timeout=0.3)
    dist.barrier()
    if rank == 0:
        with pytest.raises(ExchangeTimeout, match="rank 2 is not in an exchange"):
            impatient.shift(torch.ones(1), 2)
    dist.barrier()


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_timeout_applies_while_connecting(rank: int) -> None:
    started_ring()
    impatient = Exchange(Ring, RawDDPAdapter(), timeout=0.3)
    if rank == 2:
        run_at("before sending its address", lambda: time.sleep(60))
    dist.barrier()
    if rank == 0:
        start = time.monotonic()
        with pytest.raises(ExchangeTimeout, match="rank 0 cannot reach rank 2"):
            impatient.shift(torch.ones(1), 2)
        assert time.monotonic() - start < 0.3 + 3
    dist.barrier()


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_mismatch_is_detected_on_a_new_pair(rank: int) -> None:
    ring = started_ring()
    dist.barrier()
    with pytest.raises(ExchangeMismatch, match="offset=2"):
        ring.shift(torch.ones(1), 2 if rank < 2 else 1)


@pytest.mark.ranks(4)
def test_rank_that_has_failed_tells_a_peer_that_connects_later(rank: int) -> None:
    ring = started_ring()
    connection = ring._endpoint.communicator.connection
    assert connection._detector is not None
    connection._detector.health.close()  # Rule out the store and the other ranks as sources.
    mock.patch.object(Links, "forward_cause").start()
    dist.barrier()
    if rank == 2:
        connection.report_exit("raised ValueError", outcome="failed")
    dist.barrier()
    if rank == 0:
        with pytest.raises(PeerLost, match="rank 2 raised ValueError"):
            ring.shift(torch.ones(1), 2)
    dist.barrier()


@pytest.mark.ranks(4)
def test_strangers_cannot_start_a_connection_or_block_the_listener(rank: int) -> None:
    ring = started_ring()
    backend = transport_of(ring)._pairwise
    token = backend._directory.token
    opposite = (rank + 2) % 4
    messages = [
        b"GET / HTTP/1.1\r\n\r\n",
        encode(_Message("another job", opposite, "0/0", "00")),
        encode(_Message(token, 4, "0/0", "00")),
        encode(_Message(token, opposite, "0/0", "not hex")),
    ]
    with socket.create_connection(backend._local_address):  # This one never sends anything.
        for message in messages:
            with socket.create_connection(backend._local_address) as sock:
                sock.sendall(message)
                sock.shutdown(socket.SHUT_WR)
                assert sock.recv(1) == b""
        assert sorted(backend._pairs) == sorted(transport_of(ring).links.peers)
        assert opposite not in backend._pairs
        dist.barrier()
        assert ring.shift(torch.tensor(rank), 2) == opposite


def count_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))  # noqa: PTH208


@pytest.mark.ranks(4)
def test_idle_connections_take_no_threads_and_few_descriptors(rank: int) -> None:
    ring = started_ring()
    listener = transport_of(ring)._pairwise._local_address
    dist.barrier()
    threads = set(threading.enumerate())
    descriptors = count_descriptors()
    with ExitStack() as strangers:
        for _ in range(100):
            strangers.enter_context(socket.create_connection(listener))
            with socket.create_connection(listener) as sock:  # Wait for the listener to catch up.
                sock.sendall(b"?")
                with suppress(ConnectionResetError):
                    sock.recv(1)
        assert set(threading.enumerate()) <= threads
        assert count_descriptors() <= descriptors + 100 + pairwise._MAX_IDLE_SOCKETS + 1
        dist.barrier()
        assert ring.shift(torch.tensor(rank), 2) == (rank + 2) % 4


@pytest.mark.ranks(4)
def test_address_is_sent_again_if_the_peer_could_not_start_a_thread(rank: int) -> None:
    ring = started_ring()
    backend = transport_of(ring)._pairwise
    if rank == 2:
        outcomes = [RuntimeError("can't start new thread"), mock.DEFAULT]
        mock.patch.object(
            pairwise, "start_daemon", wraps=start_daemon, side_effect=outcomes
        ).start()
    dist.barrier()
    if rank == 0:
        backend.connect(2, time.monotonic() + 20)
    dist.barrier()
    assert ring.shift(torch.tensor(rank), 2) == (rank + 2) % 4


def is_stopped(pid: int) -> bool:
    threads = Path(f"/proc/{pid}/task").glob("*/status")
    return all("T (stopped)" in status.read_text() for status in threads)


@pytest.mark.ranks(4)
def test_waiting_for_a_stalled_peer_takes_one_place_in_its_backlog(rank: int) -> None:
    """If we filled the backlog, other ranks could time out even after the peer had recovered."""
    ring = started_ring()
    pid = torch.tensor(os.getpid())
    dist.broadcast(pid, src=2)
    if rank == 0:
        mock.patch.object(pairwise, "_PROBE_INTERVAL", 0.01).start()
        connect = mock.patch.object(socket, "create_connection", wraps=socket.create_connection)
        os.kill(int(pid), signal.SIGSTOP)
        try:
            while not is_stopped(int(pid)):
                time.sleep(0.01)
            with connect as connections, pytest.raises(TransportTimeoutError):
                transport_of(ring).connect(2, time.monotonic() + 0.5)
        finally:
            os.kill(int(pid), signal.SIGCONT)
        assert connections.call_count == 1
    dist.barrier()
    assert ring.shift(torch.tensor(rank), 2) == (rank + 2) % 4


@pytest.mark.ranks(2)
def test_probe_does_not_wait_out_its_timeout_for_a_live_peer(rank: int) -> None:
    backend = transport_of(started_ring())._pairwise
    if rank == 0:
        with mock.patch.object(pairwise, "_PROBE_INTERVAL", 3600):
            assert not backend._is_lost(1)
    dist.barrier()


@pytest.mark.ranks(2)
def test_stalled_peer_is_not_lost_even_if_its_backlog_is_full(rank: int) -> None:
    ring = started_ring()
    pid = torch.tensor(os.getpid())
    dist.broadcast(pid, src=1)
    if rank == 0:
        mock.patch.object(pairwise, "_PROBE_INTERVAL", 0.01).start()
        os.kill(int(pid), signal.SIGSTOP)
        try:
            while not is_stopped(int(pid)):
                time.sleep(0.01)
            assert not any(transport_of(ring)._pairwise._is_lost(1) for _ in range(10))
        finally:
            os.kill(int(pid), signal.SIGCONT)
    assert ring.shift(torch.tensor(rank)) == 1 - rank


@pytest.mark.ranks(2)
def test_closed_backend_is_freed_without_the_garbage_collector() -> None:
    """Until it's freed, gloo's sockets stay open."""
    gc.disable()
    ring = started_ring()
    backend = weakref.ref(transport_of(ring)._pairwise)
    dist.barrier()
    ring._endpoint.communicator.connection.release("finished")
    deadline = time.monotonic() + 10
    while backend() is not None and time.monotonic() < deadline:
        time.sleep(0.01)  # The listener thread has to exit first.
    assert backend() is None


@pytest.mark.parametrize("spare", [0, 2])
@pytest.mark.ranks(4)
def test_running_out_of_descriptors_mentions_ulimit(rank: int, spare: int) -> None:
    ring = started_ring()
    dist.barrier()
    if rank == 0:
        limit = 16 + max(map(int, os.listdir("/proc/self/fd")))  # noqa: PTH208
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
        descriptors = []
        with pytest.raises(OSError, match="Too many"):  # noqa: PT012
            while True:
                descriptors.append(os.dup(1))
        for descriptor in descriptors[:spare]:
            os.close(descriptor)
    dist.barrier()
    if rank % 2 == 0:
        with pytest.raises(ContextError, match=r"too many open files \(rank 0 of 4\).*ulimit -n"):
            ring.permute(torch.ones(1), [(0, 2)])
    dist.barrier()


def count_calls(function: Callable[[], object]) -> int:
    events = []
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        function()
    finally:
        sys.setprofile(None)
    return events.count("call")


def test_polling_idle_links_makes_no_python_call_per_link() -> None:
    def poll(num_links: int) -> int:
        links = Links()
        backend: gloo.Backend = mock.Mock()
        for peer in range(num_links):
            links.add(backend, peer)
        receivers = (
            links.receive_status_messages,
            links.confirm_exit_messages,
            links.receive_causes,
        )
        return sum(map(count_calls, receivers))

    assert poll(100) == poll(1)


@pytest.mark.ranks(6)
def test_only_a_few_ranks_list_the_mismatched_calls(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    with pytest.raises(
        ExchangeMismatch, match=r"(?s)the shapes differ.*shapes='discover'"
    ) as caught:
        ring.all_reduce(ring.shift(torch.ones(2 if rank == 0 else 1)))
    # Only ranks 0, 1 and 5 can find the mismatch.
    assert ("is in exchange #1" in str(caught.value)) == (rank not in (2, 3))
