"""Tests for the sockets that replace gloo on macOS and Windows. They run on every system."""

from __future__ import annotations

import errno
import gc
import itertools
import os
import selectors
import socket
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed import FileStore, Store  # type: ignore[attr-defined]  # not in __all__

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._network.checked_store import CheckedStore
from collectives._network.transports import gloo, tcp
from collectives._network.transports.tcp import TcpBackend
from collectives._protocol.records import parse
from collectives.errors import ContextError, ExchangeTimeout, PeerLost
from tests.support.transports import use_transport

SECONDS = 20
TIMEOUT = timedelta(seconds=SECONDS)
LARGE = 1 << 24  # No kernel buffers this many floats.

Connect = Callable[[int, int], TcpBackend]


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return FileStore(str(tmp_path / "store"))


@pytest.fixture
def connect(store: Store) -> Iterator[Connect]:
    """Return a function that creates the backend of one rank. Its thread must end with it."""
    backends = []

    def create(rank: int, size: int) -> TcpBackend:
        backend = TcpBackend(CheckedStore(store, rank, size), SECONDS)
        backends.append(backend)
        return backend

    yield create
    for backend in backends:
        backend._close()
        backend._thread.join(SECONDS)
        assert not backend._thread.is_alive()


def connect_all(connect: Connect, size: int) -> list[TcpBackend]:
    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(connect, range(size), [size] * size))


def wait_until_closed(backend: TcpBackend, peer: int) -> None:
    deadline = time.monotonic() + SECONDS
    while not gloo.is_closed(backend, peer):  # type: ignore[arg-type]
        assert time.monotonic() < deadline
        time.sleep(0.01)


def check_ring(backends: list[TcpBackend], length: int = 3) -> None:
    size = len(backends)
    results = [torch.zeros(length) for _ in backends]
    works = []
    for rank, backend in enumerate(backends):
        works.append(backend.send([torch.arange(length) + (rank + 1.0)], (rank + 1) % size, 0))
        works.append(backend.recv([results[rank]], (rank - 1) % size, 0))
    for work in works:
        work.wait(TIMEOUT)
    for rank, result in enumerate(results):
        assert torch.equal(result, torch.arange(length) + ((rank - 1) % size + 1.0))


# ---- messages ------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [2, 3, 5])
def test_messages_of_any_length_arrive(size: int, connect: Connect) -> None:
    backends = connect_all(connect, size)
    for length in (0, 1, 4097, 1 << 20, 0):
        check_ring(backends, length)


@pytest.mark.parametrize("is_early", [False, True], ids=["expected", "early"])
def test_messages_are_matched_by_tag_and_then_by_order(is_early: bool, connect: Connect) -> None:
    sender, receiver = connect_all(connect, 2)

    def send() -> None:
        for value, tag in [(1.0, 7), (2.0, 8), (3.0, 7), (4.0, 9)]:
            sender.send([torch.full((2,), value)], 1, tag)
        receiver.recv([torch.zeros(2)], 0, 9).wait(TIMEOUT)

    if is_early:
        send()
    results = torch.zeros(3, 3)  # A receive accepts a shorter message.
    works = [receiver.recv([row], 0, tag) for row, tag in zip(results, [8, 7, 7], strict=True)]
    if not is_early:
        send()
    for work in works:
        work.wait(TIMEOUT)
    assert results.tolist() == [[2, 2, 0], [1, 1, 0], [3, 3, 0]]


def test_message_that_is_too_long_fails_its_receive_and_writes_nothing(connect: Connect) -> None:
    sender, receiver = connect_all(connect, 2)
    memory = torch.zeros(4)
    work = receiver.recv([memory[:2]], 0, 0)
    sender.send([torch.ones(4)], 1, 0)
    with pytest.raises(RuntimeError):
        work.wait(TIMEOUT)
    assert not memory.any()


def test_last_message_of_a_peer_outlives_its_connection(connect: Connect) -> None:
    sender, receiver = connect_all(connect, 2)
    sender.send([torch.ones(1)], 1, 0)
    sender._close()
    wait_until_closed(receiver, 0)
    result = torch.zeros(1)
    receiver.recv([result], 0, 0).wait(TIMEOUT)
    assert result == 1
    with pytest.raises(RuntimeError, match="closed"):
        receiver.recv([result], 0, 0)
    with pytest.raises(RuntimeError, match="closed"):
        receiver.send([result], 0, 0)


class LikeKqueue(selectors.DefaultSelector):
    """Lists a socket once for each of its events, as the selector of macOS does."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        kinds = selectors.EVENT_READ, selectors.EVENT_WRITE
        ready = super().select(timeout)
        return [(key, kind) for key, events in ready for kind in kinds if events & kind]


def test_close_fails_only_the_messages_of_that_peer(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selectors, "DefaultSelector", LikeKqueue)
    first, second, third = connect_all(connect, 3)
    with third._lock:  # It is frozen, so the send is under way when it closes.
        lost = [first.recv([torch.zeros(1)], 2, 0), first.send([torch.ones(LARGE)], 2, 0)]
        time.sleep(0.2)
        third._is_closing = True
    third._close()
    for work in lost:
        with pytest.raises(RuntimeError, match="closed"):
            work.wait(TIMEOUT)
    check_ring([first, second])


def test_send_is_retried_if_the_kernel_is_out_of_buffers(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = socket.socket.send
    calls = itertools.count()

    def fail_sometimes(sock: socket.socket, data: bytes | memoryview) -> int:
        is_wakeup = isinstance(data, bytes)
        if not is_wakeup and next(calls) % 2:
            raise OSError(errno.ENOBUFS, "No buffer space available")
        return send(sock, data)

    backends = connect_all(connect, 2)
    monkeypatch.setattr(socket.socket, "send", fail_sometimes)
    check_ring(backends, 1 << 20)


def test_nothing_is_read_from_a_tensor_after_a_disconnect(connect: Connect) -> None:
    """The caller may change it then. The receiver is frozen in the meantime."""
    sender, receiver = connect_all(connect, 2)
    x, result = torch.ones(LARGE), torch.zeros(LARGE)
    receive = receiver.recv([result], 0, 0)
    with receiver._lock:
        send = sender.send([x], 1, 0)
        gloo.disconnect(sender, [1])  # type: ignore[arg-type]
        x.fill_(2)
    for work in (send, receive):
        with pytest.raises(RuntimeError, match="closed"):
            work.wait(TIMEOUT)
    assert result.max() <= 1


def test_neither_finished_messages_nor_probes_keep_their_tensors(connect: Connect) -> None:
    sender, receiver = connect_all(connect, 2)
    tensors = [torch.ones(1) for _ in range(3)]
    references = list(map(weakref.ref, tensors))
    receiver.recv([tensors.pop()], 0, gloo.PROBE_TAG)
    sender.send([tensors.pop()], 1, 0).wait(TIMEOUT)
    receiver.recv([tensors.pop()], 0, 0).wait(TIMEOUT)
    check_ring([sender, receiver])  # Both threads have moved on after this.
    gc.collect()
    assert [reference() for reference in references] == [None] * 3


@pytest.mark.connection_paths("full_mesh")  # These sockets have no other path.
@pytest.mark.ranks(2)
def test_rank_may_vanish_right_after_its_last_exchange(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 1 finds the envelope of rank 0 already there, and its own thread is slow."""
    use_transport("sockets", monkeypatch)
    exchange = Exchange(Ring, RawDDPAdapter())
    exchange.shift(torch.ones(1))
    if rank == 1:
        write = tcp._Pair.write

        def write_late(pair: tcp._Pair) -> None:
            time.sleep(0.1)
            write(pair)

        monkeypatch.setattr(tcp._Pair, "write", write_late)
        time.sleep(0.5)
    assert exchange.shift(torch.tensor(rank)) == 1 - rank
    if rank == 1:
        os._exit(0)


# ---- other processes on the host -----------------------------------------------------------------


def is_rejected(stranger: socket.socket) -> bool:
    with suppress(ConnectionError):
        return stranger.recv(1) == b""
    return True


STRANGERS = {  # What they send.
    "silent": b"",
    "junk": b"GET / HTTP/1.1\r\n" * 100,
    "a valid message": tcp._HEADER.pack(0, 12) + bytes(12),
}


@pytest.mark.parametrize("count", [1, 100])
@pytest.mark.parametrize("kind", STRANGERS)
def test_strangers_neither_get_in_nor_fail_the_job(
    kind: str, count: int, store: Store, connect: Connect
) -> None:
    with ThreadPoolExecutor() as pool, ExitStack() as sockets:
        first = pool.submit(connect, 0, 2)
        store.wait(["ports/0"], TIMEOUT)
        address = "127.0.0.1", parse(tcp._Ports, store.get("ports/0"), "the ports").listening
        strangers = []
        for _ in range(count):
            stranger = sockets.enter_context(socket.create_connection(address, SECONDS))
            stranger.sendall(STRANGERS[kind])
            strangers.append(stranger)
        socket.create_connection(address, SECONDS).close()  # This is a port scan.
        second = connect(1, 2)
        check_ring([first.result(), second])
        assert all(map(is_rejected, strangers))


def test_ranks_listen_only_on_loopback_and_only_until_they_have_connected(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_server = socket.create_server
    listeners = {}

    def record(address: tuple[str, int], **options: Any) -> socket.socket:
        listener = create_server(address, **options)
        listeners[listener] = listener.getsockname()[0]
        return listener

    monkeypatch.setattr(socket, "create_server", record)
    connect_all(connect, 3)
    assert set(listeners.values()) == {"127.0.0.1"}
    assert {listener.fileno() for listener in listeners} == {-1}


# ---- ranks that cannot connect -------------------------------------------------------------------


def test_wait_for_a_rank_that_never_connects_ends_and_names_it(store: Store) -> None:
    threads = set(threading.enumerate())
    CheckedStore(store, 1, 2).write("ports/1", tcp._Ports(listening=1, outgoing=[1]))
    with pytest.raises(TimeoutError, match="rank 1 did not connect"):
        TcpBackend(CheckedStore(store, 0, 2), timeout=0.2)
    assert set(threading.enumerate()) <= threads


def test_longest_timeout_is_accepted(store: Store) -> None:
    with ThreadPoolExecutor() as pool:
        backends = list(
            pool.map(lambda rank: TcpBackend(CheckedStore(store, rank, 2), 1e8), range(2))
        )
    work = backends[0].recv([torch.zeros(1)], 1, 0)
    threading.Timer(0.1, backends[1]._close).start()
    with pytest.raises(RuntimeError, match="closed"):
        work.wait(timedelta(seconds=1e8))


@pytest.mark.connection_paths("full_mesh")  # These sockets have no other path.
@pytest.mark.ranks(2, 3)
def test_multiple_nodes_get_a_clear_error(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    use_transport("sockets", monkeypatch)
    monkeypatch.setattr(tcp, "_HOSTNAME", "desk" if rank == 1 else "laptop")
    message = "host mismatch: .*'desk'.* rank . .*'laptop'.*single node"
    with pytest.raises(ContextError, match=message):
        Exchange(Ring, RawDDPAdapter()).shift(torch.ones(1))
    dist.barrier()  # The user's group still works.


@pytest.mark.connection_paths("full_mesh")  # These sockets have no other path.
@pytest.mark.ranks(2)
def test_connection_failure_does_not_blame_gloo(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    use_transport("sockets", monkeypatch)
    if rank == 1:  # This address is reserved for documentation.
        monkeypatch.setattr(tcp, "loopback_address", lambda: "192.0.2.1")
    expected = ContextError if rank == 1 else PeerLost
    with pytest.raises(expected, match=r"over the loopback interface.*must run on a single node"):
        Exchange(Ring, RawDDPAdapter()).shift(torch.ones(1))
    dist.barrier()


@pytest.mark.connection_paths("full_mesh")  # These sockets have no other path.
@pytest.mark.ranks(2)
def test_rank_that_vanishes_before_its_first_exchange_is_named_at_the_timeout(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the user's gloo group connects the ranks by then, and the library leaves it alone."""
    use_transport("sockets", monkeypatch)
    dist.barrier()
    if rank == 1:
        os._exit(0)
    with pytest.raises(ExchangeTimeout, match="rank 1 did not join within 1 s"):
        Exchange(Ring, RawDDPAdapter(), timeout=1).shift(torch.ones(1))
