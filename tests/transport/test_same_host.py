"""Tests for the same-host path. Most ranks here are threads, which behave the same."""

from __future__ import annotations

import os
import random
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest
import torch
from torch.distributed import (  # type: ignore[attr-defined]  # not in __all__
    FileStore,
    HashStore,
    PrefixStore,
)

from collectives.transport import (
    ConnectionLostError,
    Message,
    TransportTimeoutError,
    Work,
    same_host,
)
from collectives.transport.same_host import SameHost, connect, host_identity

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

pytestmark = [
    pytest.mark.skipif(not host_identity(), reason="needs Linux"),
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
]
TIMEOUT = timedelta(seconds=20)
LARGE = same_host.MAX_INLINE_BYTES + 1


def run(size: int, program: Callable[..., None], groups: int = 1) -> None:
    """Call ``program(rank, *connections)`` on every rank, with one ``SameHost`` per group."""
    store = HashStore()

    def rank(number: int) -> None:
        hosts = [
            connect(PrefixStore(str(i), store), number, range(size), 20) for i in range(groups)
        ]
        program(number, *hosts)

    with ThreadPoolExecutor(size) as pool:
        list(pool.map(rank, range(size)))


def data(size: int, value: int = 7) -> torch.Tensor:
    return torch.full((size,), value, dtype=torch.uint8)


def send(host: SameHost, peer: int, tensor: torch.Tensor, tag: int = 1) -> list[Work]:
    return host.post([Message(tensor, peer, tag, receive=False)])[0]


def receive(host: SameHost, peer: int, tensor: torch.Tensor, tag: int = 1) -> list[Work]:
    return host.post([Message(tensor, peer, tag, receive=True)])[0]


def wait(works: list[Work], limit: timedelta = TIMEOUT) -> None:
    for work in works:
        work.wait(limit)


@pytest.mark.parametrize("size", [2, 3, 5])
def test_messages_match_by_tag_in_any_order(size: int) -> None:
    lengths = [
        0,
        1,
        5000,
        same_host.MAX_INLINE_BYTES,
        LARGE,
        99,
        99,
        70 << 20 if size == 2 else 1 << 20,
    ]
    tags = [0, 1, 2, 3, 4, 5, 5, 2**31 - 1]  # Messages with the same tag arrive in order.

    def program(rank: int, host: SameHost) -> None:
        pairs = [(peer, index) for index in range(8) for peer in host.connections]
        sent = {pair: data(lengths[pair[1]], 10 * rank + pair[1]) for pair in pairs}
        received = {pair: data(lengths[pair[1]], 0) for pair in pairs}
        works = []
        for peer, index in sorted(pairs, key=lambda pair: -tags[pair[1]]):
            works += receive(host, peer, received[peer, index], tags[index])
        for peer, index in pairs:
            works += send(host, peer, sent[peer, index], tags[index])
        random.Random(rank).shuffle(works)
        wait(works)
        assert len(host.connections) == size - 1
        for (peer, index), tensor in received.items():
            assert bool((tensor == 10 * peer + index).all())

    run(size, program)


def test_sender_runs_ahead_until_the_socket_is_full() -> None:
    ahead = threading.Event()

    def program(rank: int, host: SameHost) -> None:
        if rank == 0:
            works = [send(host, 1, data(10_000, tag % 251), tag) for tag in range(500)]
            assert not works[0]  # The send completed before the receive was posted.
            assert works[-1]
            ahead.set()
            for work in works:
                wait(work)
        else:
            assert ahead.wait(20)
            for tag in reversed(range(500)):
                arrived = data(10_000, 0)
                wait(receive(host, 0, arrived, tag))
                assert bool((arrived == tag % 251).all())

    run(2, program)


def test_wait_advances_other_groups() -> None:
    def program(rank: int, first: SameHost, second: SameHost) -> None:
        x, y = data(LARGE, rank), data(4, rank)
        if rank == 0:  # This rank waits in the second group while rank 1 waits in the first.
            earlier = receive(first, 1, x)
            wait(receive(second, 1, y))
            wait(earlier)
            assert x[-1] == y[-1] == 1
        else:
            wait(send(first, 0, x))
            wait(send(second, 0, y))

    run(2, program, groups=2)


def test_size_mismatch_raises() -> None:
    def program(rank: int, host: SameHost) -> None:
        if rank == 0:
            wait(send(host, 1, data(4)))
        else:
            with pytest.raises(RuntimeError, match="expected 8 bytes from rank 0, got 4"):
                wait(receive(host, 0, data(8)))

    run(2, program)


def test_wait_ends_on_timeout_and_on_abort() -> None:
    def program(rank: int, host: SameHost) -> None:
        if rank == 0:
            with pytest.raises(TransportTimeoutError):
                wait(receive(host, 1, data(4), 1), timedelta(seconds=0.1))
            threading.Timer(0.1, host.abort).start()
        with pytest.raises(ConnectionLostError):  # on both ranks
            wait(receive(host, 1 - rank, data(4), 2))

    run(2, program)


def test_killed_peer_is_detected_despite_a_surviving_child(tmp_path: Path) -> None:
    store, pids = FileStore(str(tmp_path / "store"), 2), FileStore(str(tmp_path / "pids"), 2)
    child = os.fork()
    if child == 0:
        host = connect(store, 1, range(2), 20)
        assert host is not None
        wait(send(host, 0, data(4)))
        worker = os.fork()  # Fork a child, as a DataLoader does.
        if worker:
            pids.set("worker", str(worker))
        time.sleep(60)
        os._exit(1)
    host = connect(store, 0, range(2), 20)
    assert host is not None
    worker = int(pids.get("worker"))
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    try:
        result = data(4, 0)
        wait(receive(host, 1, result))  # Messages sent before the kill still arrive.
        assert result.tolist() == [7] * 4
        for start in (send, receive):
            with pytest.raises(ConnectionLostError, match="rank 1"):
                wait(start(host, 1, data(LARGE)))
    finally:
        os.kill(worker, signal.SIGKILL)


@pytest.mark.parametrize("size", [2, 3])
def test_large_messages_use_gloo_if_remote_reads_are_denied(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Yama denies ``process_vm_readv`` between siblings. One denial must switch all ranks."""
    answers = iter([False])
    monkeypatch.setattr(same_host, "_is_readable", lambda *_: next(answers, True))

    def program(rank: int, host: SameHost) -> None:
        large = Message(data(LARGE), (rank + 1) % size, 1, receive=False)
        assert host.post([large]) == ([], [large])
        small = data(4, 0)
        wait(send(host, (rank + 1) % size, data(4)) + receive(host, (rank - 1) % size, small))
        assert small.tolist() == [7] * 4

    run(size, program)


@pytest.mark.parametrize("size", [2, 3])
def test_foreign_process_cannot_pose_as_a_rank(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    listen = same_host._Connector.listen
    intruder = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)

    def listen_and_intrude(self: same_host._Connector, stack: ExitStack) -> tuple[str, int, int]:
        endpoint = listen(self, stack)
        if self._rank == 0:
            if not (child := os.fork()):
                if os.geteuid() == 0:
                    os.setuid(65534)
                intruder.connect(f"\0{endpoint[0]}")
                intruder.send(b"1")
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
        return endpoint

    def program(rank: int, host: SameHost) -> None:
        secret = data(4, 0)
        wait(send(host, (rank + 1) % size, data(4)) + receive(host, (rank - 1) % size, secret))
        assert secret.tolist() == [7] * 4

    monkeypatch.setattr(same_host._Connector, "listen", listen_and_intrude)
    with intruder:
        run(size, program)
        with pytest.raises(ConnectionResetError):
            intruder.recv(100)


def test_environment_variable_disables_same_host_transport(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLLECTIVES_SAME_HOST", "off")
    assert host_identity() == ""
