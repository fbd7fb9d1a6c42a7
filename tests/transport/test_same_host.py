"""Messages between ranks of one host. Most ranks here are threads: nothing shows the difference."""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest
import torch
from torch.distributed import (  # type: ignore[attr-defined]  # documented, but not listed
    FileStore,
    HashStore,
    PrefixStore,
)

from collectives.transport import Message, Work, same_host
from collectives.transport.process_group import failure_kind
from collectives.transport.same_host import SameHost, connect, host_identity

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

pytestmark = pytest.mark.skipif(not host_identity(), reason="needs Linux")
LIMIT = timedelta(seconds=20)
LONG = same_host.SHORT + 1


def run(size: int, program: Callable[..., None], groups: int = 1) -> None:
    """Run a program on every rank; it gets its rank and the connections in each group."""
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


def wait(works: list[Work], limit: timedelta = LIMIT) -> None:
    for work in works:
        work.wait(limit)


@pytest.mark.parametrize("size", [2, 3, 5])
def test_messages_match_by_tag_in_any_order(size: int) -> None:
    lengths = [0, 1, 5000, same_host.SHORT, LONG, 99, 99, 70 << 20 if size == 2 else 1 << 20]
    tags = [0, 1, 2, 3, 4, 5, 5, 2**31 - 1]  # two with the same tag arrive in order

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


def test_a_rank_runs_ahead_until_the_socket_is_full() -> None:
    ahead = threading.Event()

    def program(rank: int, host: SameHost) -> None:
        if rank == 0:
            works = [send(host, 1, data(10_000, tag % 251), tag) for tag in range(500)]
            assert not works[0]  # it has left, though nobody has asked for it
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


def test_a_wait_moves_the_messages_of_other_groups() -> None:
    def program(rank: int, first: SameHost, second: SameHost) -> None:
        x, y = data(LONG, rank), data(4, rank)
        if rank == 0:  # waits in the second group, while rank 1 waits in the first
            earlier = receive(first, 1, x)
            wait(receive(second, 1, y))
            wait(earlier)
            assert x[-1] == y[-1] == 1
        else:
            wait(send(first, 0, x))
            wait(send(second, 0, y))

    run(2, program, groups=2)


def test_another_size_is_an_error() -> None:
    def program(rank: int, host: SameHost) -> None:
        if rank == 0:
            wait(send(host, 1, data(4)))
        else:
            with pytest.raises(RuntimeError, match="expected 8 bytes from rank 0, got 4"):
                wait(receive(host, 0, data(8)))

    run(2, program)


def test_a_wait_ends_at_its_timeout_and_on_abort() -> None:
    def program(rank: int, host: SameHost) -> None:
        if rank == 0:
            with pytest.raises(RuntimeError) as late:
                wait(receive(host, 1, data(4), 1), timedelta(seconds=0.1))
            assert failure_kind(late.value) == "timeout"
            threading.Timer(0.1, host.abort).start()
        with pytest.raises(RuntimeError) as lost:  # on both ranks
            wait(receive(host, 1 - rank, data(4), 2))
        assert failure_kind(lost.value) == "lost"

    run(2, program)


def test_a_killed_peer_is_noticed_at_once_although_its_own_child_lives(tmp_path: Path) -> None:
    store, pids = FileStore(str(tmp_path / "store"), 2), FileStore(str(tmp_path / "pids"), 2)
    child = os.fork()
    if child == 0:
        host = connect(store, 1, range(2), 20)
        wait(send(host, 0, data(4)))
        worker = os.fork()  # as a DataLoader does
        if worker:
            pids.set("worker", str(worker))
        time.sleep(60)
        os._exit(1)
    host = connect(store, 0, range(2), 20)
    worker = int(pids.get("worker"))
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    try:
        result = data(4, 0)
        wait(receive(host, 1, result))  # what it had sent arrives
        assert result.tolist() == [7] * 4
        for start in (send, receive):
            with pytest.raises(RuntimeError, match=r"Connection closed by peer \(rank 1") as lost:
                wait(start(host, 1, data(LONG)))
            assert failure_kind(lost.value) == "lost"
    finally:
        os.kill(worker, signal.SIGKILL)


def test_no_rank_connects_if_one_may_not_read_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    visit = same_host._Meeting.visit

    def forbidden(meeting: same_host._Meeting, cards: list[tuple[str, int, int]]) -> None:
        visit(meeting, cards)
        if meeting._rank == 1:
            raise PermissionError("process_vm_readv")

    monkeypatch.setattr(same_host._Meeting, "visit", forbidden)

    hosts = []
    run(3, lambda _, host: hosts.append(host))
    assert [len(host.connections) for host in hosts] == [0, 0, 0]


def test_switched_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLLECTIVES_SAME_HOST", "off")
    assert host_identity() == ""
