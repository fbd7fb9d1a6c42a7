"""Tests for the same-node path. Most ranks here are threads, which behave the same."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import random
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
import torch
from torch.distributed import FileStore  # type: ignore[attr-defined]  # not in __all__

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._network.checked_store import CheckedStore
from collectives._network.transports import intra_node, intra_node_setup
from collectives._network.transports.intra_node import IntraNodeTransport
from collectives._network.transports.intra_node_setup import connect, node_identity
from collectives._protocol.transport import (
    ConnectionLostError,
    Message,
    TransportTimeoutError,
    Work,
)
from collectives._runtime.store_setup import single_process_store
from collectives.errors import ExchangeError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

pytestmark = [
    pytest.mark.skipif(not node_identity(), reason="needs Linux"),
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
    pytest.mark.usefixtures("readable_own_memory"),
]
LARGE = 1 << 20
MEMFD_SECRET = 447  # The system call number.


def run(size: int, program: Callable[[int, IntraNodeTransport], None]) -> None:
    """Call ``program(rank, connections)`` on every rank."""
    store = single_process_store()

    def rank(number: int) -> None:
        host = connect(CheckedStore(store, number, size), range(size), 20)
        assert host is not None
        program(number, host)

    with ThreadPoolExecutor(size) as pool:
        list(pool.map(rank, range(size)))


def data(size: int, value: int = 7) -> torch.Tensor:
    return torch.full((size,), value, dtype=torch.uint8)


def send(host: IntraNodeTransport, peer: int, tensor: torch.Tensor) -> list[Work]:
    return host.post([Message(tensor, peer, receive=False)])[0]


def receive(host: IntraNodeTransport, peer: int, tensor: torch.Tensor) -> list[Work]:
    return host.post([Message(tensor, peer, receive=True)])[0]


def wait(works: list[Work], seconds: float = 20) -> None:
    for work in works:
        work.wait(time.monotonic() + seconds)


@pytest.mark.parametrize("size", [2, 3, 5])
def test_messages_match_by_order_and_complete_in_any_order(size: int) -> None:
    lengths = [0, 1, 5000, LARGE, 99, 99, 70 << 20 if size == 2 else LARGE]

    def program(rank: int, host: IntraNodeTransport) -> None:
        pairs = [(peer, index) for index in range(len(lengths)) for peer in host.connections]
        received = {pair: data(lengths[pair[1]], 0) for pair in pairs}
        works = []
        for peer, index in pairs:
            works += receive(host, peer, received[peer, index])
        for peer, index in pairs:
            works += send(host, peer, data(lengths[index], 10 * rank + index))
        random.Random(rank).shuffle(works)
        wait(works)
        assert len(host.connections) == size - 1
        for (peer, index), tensor in received.items():
            assert bool((tensor == 10 * peer + index).all())

    run(size, program)


def test_frames_that_do_not_fit_into_the_socket_are_sent_later() -> None:
    ahead, count = threading.Event(), 5000

    def program(rank: int, host: IntraNodeTransport) -> None:
        if rank == 0:
            works = [work for i in range(count) for work in send(host, 1, data(1, i % 251))]
            host.send_envelope(1, [b"last"])
            assert host.connections[1].backlog
            ahead.set()
            assert host.receive_envelope(1, time.monotonic() + 20) == b"reply"
            wait(works)
        else:
            assert ahead.wait(20)
            host.send_envelope(0, [b"reply"])
            assert host.receive_envelope(0, time.monotonic() + 20) == b"last"
            for i in range(count):
                arrived = data(1, 0)
                wait(receive(host, 0, arrived))
                assert arrived == i % 251

    run(2, program)


def test_size_mismatch_raises() -> None:
    def program(rank: int, host: IntraNodeTransport) -> None:
        if rank == 0:
            send(host, 1, data(4))
        else:
            with pytest.raises(RuntimeError, match="expected 8 bytes from rank 0, got 4"):
                wait(receive(host, 0, data(8)))

    run(2, program)


def test_local_error_is_not_blamed_on_the_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    def deny(*_: int) -> None:
        raise PermissionError(errno.EPERM, "denied")

    def program(rank: int, host: IntraNodeTransport) -> None:
        if rank == 0:
            send(host, 1, data(4))
        else:
            monkeypatch.setattr(intra_node, "read_remote", deny)
            with pytest.raises(PermissionError):
                wait(receive(host, 0, data(4)))

    run(2, program)


@pytest.mark.parametrize("has_aborted", [False, True])
def test_unreadable_payload_only_means_a_lost_peer_if_it_hung_up(has_aborted: bool) -> None:
    hosts: dict[int, IntraNodeTransport] = {}
    run(2, hosts.__setitem__)
    unmapped = mock.Mock(data_ptr=lambda: 8, nbytes=4)
    send(hosts[0], 1, unmapped)
    if has_aborted:
        hosts[0].abort()
    with pytest.raises(ConnectionLostError if has_aborted else ExchangeError, match="rank 0"):
        wait(receive(hosts[1], 0, data(4)))


def secret_tensor(value: int) -> torch.Tensor:
    """Return a tensor in memory that only this process can read."""
    descriptor = ctypes.CDLL(None).syscall(MEMFD_SECRET, 0)
    if descriptor < 0:
        pytest.skip("needs memfd_secret")
    os.ftruncate(descriptor, LARGE)
    memory = mmap.mmap(descriptor, LARGE)
    os.close(descriptor)
    return torch.frombuffer(memory, dtype=torch.uint8).fill_(value)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("fix", ["none", "clone", "variable"])
def test_tensor_in_secret_memory(rank: int, fix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if intra_node.read_remote.__module__ != intra_node.__name__:  # See readable_own_memory.
        pytest.skip("needs process_vm_readv")
    tensor = secret_tensor(rank)
    if fix == "clone":
        tensor = tensor.clone()
    if fix == "variable":
        monkeypatch.setenv("COLLECTIVES_SAME_NODE", "0")
    ring = Exchange(Ring, RawDDPAdapter(), timeout=20)
    ring.shift(data(1))
    transport: Any = ring._endpoint.communicator.connection._host
    if fix == "none" and transport._intra_node.can_read(1 - rank):  # Yama may forbid all reads.
        with pytest.raises(ExchangeError, match=r"can't read.*clone.*COLLECTIVES_SAME_NODE=0"):
            ring.shift(tensor)
    else:
        assert torch.equal(ring.shift(tensor), data(LARGE, 1 - rank))


def test_wait_ends_on_timeout_and_on_abort() -> None:
    def program(rank: int, host: IntraNodeTransport) -> None:
        if rank == 0:
            with pytest.raises(TransportTimeoutError):
                wait(receive(host, 1, data(4)), seconds=0.1)
            threading.Timer(0.1, host.abort).start()
        with pytest.raises(ConnectionLostError):  # on both ranks
            wait(receive(host, 1 - rank, data(4)))

    run(2, program)


def test_killed_peer_is_detected_despite_a_surviving_child(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On Ubuntu, a child may not read its parent, and the payloads would be left to gloo.
    monkeypatch.setattr(intra_node_setup, "_is_readable", lambda *_: True)
    store, pids = FileStore(str(tmp_path / "store"), 2), FileStore(str(tmp_path / "pids"), 2)
    child = os.fork()
    if child == 0:
        host = connect(CheckedStore(store, 1, 2), range(2), 20)
        assert host is not None
        host.send_envelope(0, [b"last"])
        worker = os.fork()  # Fork a child, as a DataLoader does.
        if worker:
            pids.set("worker", str(worker))
        else:
            host.abandon()
        time.sleep(60)
        os._exit(1)
    host = connect(CheckedStore(store, 0, 2), range(2), 20)
    assert host is not None
    worker = int(pids.get("worker"))
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    try:
        # An envelope that was sent before the kill still arrives.
        assert host.receive_envelope(1, time.monotonic() + 20) == b"last"
        for start in (send, receive):
            with pytest.raises(ConnectionLostError, match="rank 1"):
                wait(start(host, 1, data(LARGE)))
    finally:
        os.kill(worker, signal.SIGKILL)


def test_peer_that_exits_with_an_unread_envelope_is_lost_after_its_last_envelope() -> None:
    hosts: dict[int, IntraNodeTransport] = {}
    run(2, hosts.__setitem__)
    hosts[0].send_envelope(1, [b"unread"])
    hosts[1].send_envelope(0, [b"last"])
    hosts[1].connections[0].socket.close()
    assert hosts[0].receive_envelope(1, time.monotonic() + 20) == b"last"
    with pytest.raises(ConnectionLostError, match="rank 1"):
        wait(receive(hosts[0], 1, data(4)))


def test_peer_is_lost_if_every_read_reports_a_reset() -> None:
    """This is what gVisor does in the previous test."""
    hosts: dict[int, IntraNodeTransport] = {}
    run(2, hosts.__setitem__)
    errors = [*[ConnectionResetError] * 10_000, AssertionError("the rank keeps reading")]
    hosts[1].connections[0].socket.close()
    with (
        mock.patch.object(socket.socket, "recv_into", side_effect=errors),
        pytest.raises(ConnectionLostError, match="rank 1"),
    ):
        wait(receive(hosts[0], 1, data(4)))


@pytest.mark.parametrize("size", [2, 3])
def test_payloads_use_gloo_if_remote_reads_are_denied(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Yama denies ``process_vm_readv`` between siblings. One denial must switch all ranks."""
    answers = iter([False])
    monkeypatch.setattr(intra_node_setup, "_is_readable", lambda *_: next(answers, True))

    def program(rank: int, host: IntraNodeTransport) -> None:
        large = Message(data(LARGE), (rank + 1) % size, receive=False)
        assert host.post([large]) == ([], [large])
        host.send_envelope((rank + 1) % size, [b"envelope"])
        assert host.receive_envelope((rank - 1) % size, time.monotonic() + 20) == b"envelope"

    run(size, program)


@pytest.mark.parametrize("size", [2, 3])
def test_foreign_process_cannot_pose_as_a_rank(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    listen = intra_node_setup._Connector.listen
    intruder = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)

    def listen_and_intrude(
        self: intra_node_setup._Connector, stack: ExitStack
    ) -> intra_node_setup._ProcessClaim:
        endpoint = listen(self, stack)
        if self._rank == 0:
            if not (child := os.fork()):
                if os.geteuid() == 0:
                    os.setuid(65534)
                intruder.connect(intra_node_setup._socket_name(endpoint.token))
                intruder.send(b"1")
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
        return endpoint

    def program(rank: int, host: IntraNodeTransport) -> None:
        secret = data(4, 0)
        wait(send(host, (rank + 1) % size, data(4)) + receive(host, (rank - 1) % size, secret))
        assert secret.tolist() == [7] * 4

    monkeypatch.setattr(intra_node_setup._Connector, "listen", listen_and_intrude)
    with intruder:
        run(size, program)
        # The ranks read a greeting from the same user, but reset connections from other users.
        is_other_user = os.geteuid() == 0
        with pytest.raises(ConnectionResetError) if is_other_user else nullcontext():
            assert intruder.recv(100) == b""


def test_environment_variable_disables_intra_node_transport(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("COLLECTIVES_SAME_NODE", "0")
    assert node_identity() == ""
