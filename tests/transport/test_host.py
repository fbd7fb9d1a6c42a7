"""Tests for the private gloo backend, alone and combined with the same-host path."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.engine import rendezvous
from collectives.engine.rendezvous import group_store
from collectives.errors import ContextError, ExchangeMismatch, ExchangeTimeout, PeerLost
from collectives.transport import (
    MAX_EAGER_BYTES,
    MAX_HEADER_BYTES,
    ConnectionLostError,
    Message,
    TransportTimeoutError,
    eager_limit,
    host,
    same_host,
)
from collectives.transport.host import HostTransport


def after(seconds: float = 20) -> float:
    return time.monotonic() + seconds


def open_transport(ranks_per_host: int) -> HostTransport:
    assert dist.group.WORLD is not None
    transport = HostTransport(dist.group.WORLD)
    first = transport.rank - transport.rank % ranks_per_host
    local_ranks = range(transport.size)[first : first + ranks_per_host]
    transport.open(group_store(transport.group, str(ranks_per_host)), local_ranks, 20)
    return transport


def wait_for_unsent_message(transport: HostTransport, seconds: float) -> None:
    message = Message(torch.zeros(1), 1 - transport.rank, receive=True)
    transport.post([message], "")[0].wait(after(seconds))


@pytest.mark.ranks(2, 3, 5)
def test_order_distinguishes_the_two_neighbors(rank: int, world_size: int) -> None:
    left, right = (rank - 1) % world_size, (rank + 1) % world_size
    for transport in [open_transport(ranks_per_host) for ranks_per_host in (1, 2, 8)]:
        for length in (0, 3, 100_000):
            from_left, from_right = torch.zeros(length), torch.zeros(length)
            messages = [
                Message(from_left, left, receive=True),
                Message(from_right, right, receive=True),
                Message(torch.full((length,), 10.0 + rank), right, receive=False),
                Message(torch.full((length,), 20.0 + rank), left, receive=False),
            ]
            for work in transport.post(messages, ""):
                work.wait(after())
            assert (from_left == 10 + left).all()
            assert (from_right == 20 + right).all()
        transport.barrier(20)


@pytest.mark.ranks(2, 3)
def test_envelopes_of_any_size_arrive_in_order(rank: int, world_size: int) -> None:
    peers = [peer for peer in range(world_size) if peer != rank]
    for transport in [open_transport(ranks_per_host) for ranks_per_host in (1, 2, 8)]:
        for length in (MAX_EAGER_BYTES, 0, 1, MAX_EAGER_BYTES, MAX_EAGER_BYTES, 5):
            header = bytes([rank]) * min(length + 1, MAX_HEADER_BYTES)
            payload = torch.full((length,), 10 + rank, dtype=torch.uint8)
            for peer in peers:
                transport.send_envelope(peer, header, [payload], "")
            for peer in transport.waiting_order(peers):
                expected = bytes([peer]) * len(header) + bytes([10 + peer]) * length
                assert transport.receive_envelope(peer, after(), "") == expected
        transport.barrier(20)


@pytest.mark.parametrize("size", [2, 128, 129, 4096])
def test_posted_receives_have_bounded_memory(size: int) -> None:
    """Even a rank that has exchanged with every other rank holds at most 48 MiB."""
    assert (size - 1) * (MAX_HEADER_BYTES + eager_limit(size)) <= 48 << 20


@pytest.mark.ranks(4)
def test_exchanges_across_hosts_start_no_threads(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rendezvous, "host_identity", lambda: f"host {rank // 2}")
    exchange = Exchange(Ring, RawDDPAdapter())
    exchange.shift(torch.ones(1))
    assert len(same_host._instances) == 1
    start = mock.create_autospec(threading.Thread.start, side_effect=threading.Thread.start)
    monkeypatch.setattr(threading.Thread, "start", start)
    for length in [1, 100_000] * 10:
        x = torch.ones(length, requires_grad=True)
        pending = exchange.start_shift(x)
        from_left, from_right = exchange.exchange(to_left=x, to_right=x)
        pending.wait()
        exchange.join(exchange.all_gather(from_left + from_right).sum()).backward()
    start.assert_not_called()


@pytest.mark.parametrize("ranks_per_host", [1, 2])
@pytest.mark.ranks(2)
def test_abort_fails_both_ends_and_spares_the_user_group(rank: int, ranks_per_host: int) -> None:
    transport = open_transport(ranks_per_host)
    dist.barrier()
    if rank == 0:
        threading.Timer(0.2, transport.abort, [PeerLost()]).start()
    with pytest.raises(ConnectionLostError) as caught:
        wait_for_unsent_message(transport, 20)
    assert caught.value.peer == 1 - rank
    total = torch.ones(1)
    dist.all_reduce(total)
    assert total == 2


@pytest.mark.parametrize("max_full_mesh_size", [2, 1], ids=["eager", "lazy"])
@pytest.mark.ranks(2)
def test_no_envelope_is_sent_to_a_rank_that_is_about_to_close(
    rank: int, max_full_mesh_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 0 could discard it unread, while rank 1 would have both and post its payload."""
    monkeypatch.setattr(host, "MAX_FULL_MESH_SIZE", max_full_mesh_size)
    transport, post_probe = open_transport(1), host._post_probe
    transport.barrier(20)

    def close_after_rank_1(backend: object, peer: int) -> object:
        transport.barrier(20)  # This shares the connection, so it cannot overtake the notice.
        transport.barrier(20)
        return post_probe(backend, peer)

    if rank == 0:
        transport.send_envelope(1, b"0", [], "")
        monkeypatch.setattr(host, "_post_probe", close_after_rank_1)
        transport.abort(PeerLost())
    else:
        transport.barrier(20)
        transport.send_envelope(0, b"1", [], "")
    with pytest.raises(ConnectionLostError):
        transport.receive_envelope(1 - rank, after(), "")
    if rank == 1:
        with suppress(ConnectionLostError):  # Rank 0 closes as soon as it has passed this.
            transport.barrier(20)


@pytest.mark.ranks(2)
def test_envelope_in_flight_arrives_before_the_close(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 1 sends before rank 0 aborts, but the network delivers only while rank 0 lingers."""
    transport, send = open_transport(1), host._Mailbox.send

    def send_slowly(mailbox: host._Mailbox, parts: list[bytes]) -> None:
        transport.barrier(20)
        transport.barrier(20)
        send(mailbox, parts)

    def linger(_: float) -> None:
        transport.barrier(20)
        transport.barrier(20)  # This cannot overtake the envelope.

    if rank == 0:
        transport.send_envelope(1, b"0", [], "")
        transport.barrier(20)
        monkeypatch.setattr(host, "time", mock.Mock(wraps=time, sleep=linger))
        transport.abort(PeerLost())
        assert transport.receive_envelope(1, 0, "") == b"1"
    else:
        monkeypatch.setattr(host._Mailbox, "send", send_slowly)
        transport.send_envelope(0, b"1", [], "")
        assert transport.receive_envelope(0, after(), "") == b"0"
        with suppress(ConnectionLostError):  # Rank 0 closes as soon as it has passed this.
            transport.barrier(20)


@pytest.mark.ranks(2)
def test_gloo_timeout_closes_the_connection(rank: int) -> None:
    transport = open_transport(1)
    dist.barrier()
    with pytest.raises(ConnectionLostError if rank else TransportTimeoutError):
        wait_for_unsent_message(transport, 20 if rank else 0.3)


@pytest.mark.ranks(2, 3)
def test_connection_failure_names_the_remedies(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if rank == 1:
        monkeypatch.setenv("GLOO_SOCKET_IFNAME", "missing0")
    expected = ContextError if rank == 1 else PeerLost
    with pytest.raises(expected, match=r"(?s)GLOO_SOCKET_IFNAME.*verify=False"):
        Exchange(Ring, RawDDPAdapter()).shift(torch.ones(1))


def lazy_ring(monkeypatch: pytest.MonkeyPatch) -> Exchange:
    monkeypatch.setattr(host, "MAX_FULL_MESH_SIZE", 1)
    monkeypatch.setenv("COLLECTIVES_SAME_HOST", "off")
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=20)
    assert exchange.shift(torch.tensor(exchange.rank)) == (exchange.rank - 1) % exchange.size
    return exchange


@pytest.mark.ranks(6)
def test_large_groups_connect_only_to_the_peers_they_use(monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = lazy_ring(monkeypatch)
    before = count_sockets()
    dist.barrier()
    assert exchange.all_reduce(torch.ones(())) == 6
    # The three new sockets connect to the ranks that are not neighbors.
    assert count_sockets() == before + 3


def count_sockets() -> int:
    return sum(path.is_socket() for path in Path("/proc/self/fd").iterdir())


@pytest.mark.ranks(4)
def test_mismatch_is_detected_while_connecting(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = lazy_ring(monkeypatch)
    dist.barrier()
    with pytest.raises(ExchangeMismatch, match="offset=2"):
        exchange.shift(torch.ones(1), 2 if rank < 2 else 1)


@pytest.mark.ranks(4)
def test_timeout_applies_while_connecting(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    lazy_ring(monkeypatch)
    impatient = Exchange(Ring, RawDDPAdapter(), timeout=0.3)
    dist.barrier()
    if rank == 0:
        start = time.monotonic()
        with pytest.raises(ExchangeTimeout, match="rank 2"):
            impatient.shift(torch.ones(1), 2)
        assert time.monotonic() - start < 0.3 + 3
    dist.barrier()
