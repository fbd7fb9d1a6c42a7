"""Messages over a process group: by tag, in batches, and past it to ranks of the same host."""

from __future__ import annotations

import tempfile
import threading
from collections import Counter
from contextlib import nullcontext
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest
import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch.distributed import PrefixStore  # type: ignore[attr-defined]  # not listed

from collectives.errors import ContextError
from collectives.transport import Message
from collectives.transport.process_group import (
    ProcessGroupTransport,
    StagedTransport,
    failure_kind,
    in_batches,
    meet_at_end,
    store_of,
)
from collectives.transport.same_host import connect

if TYPE_CHECKING:
    from collections.abc import Callable

CPU, LIMIT = torch.device("cpu"), timedelta(seconds=20)
pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


def run(size: int, program: Callable[[ProcessGroupTransport], None], kind: str = "gloo") -> None:
    """Run a program on ranks that are processes of their own, with a transport of some kind."""
    with tempfile.TemporaryDirectory() as folder:
        arguments = size, folder, program, kind
        mp.start_processes(_rank, arguments, size, start_method="fork")  # type: ignore[attr-defined,no-untyped-call]


def _rank(
    rank: int, size: int, folder: str, program: Callable[[ProcessGroupTransport], None], kind: str
) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/s", rank=rank, world_size=size)
    assert dist.group.WORLD is not None
    transport = ProcessGroupTransport(dist.group.WORLD, CPU, batched=kind == "batched" or None)
    transport.open(20)
    if kind == "same host":
        transport.use_same_host(connect(store_of(transport.group), rank, range(size), 20))
    elif kind == "mixed hosts":  # two ranks each
        near = [other for other in range(size) if other // 2 == rank // 2]
        store = PrefixStore(str(rank // 2), store_of(transport.group))
        transport.use_same_host(connect(store, rank, near, 20))
    program(transport)


@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize("kind", ["gloo", "batched", "same host", "mixed hosts"])
def test_both_neighbors(kind: str, size: int) -> None:
    """On two ranks both neighbors are the same rank, and only tag or order tells them apart."""

    def program(transport: ProcessGroupTransport) -> None:
        rank = transport.rank
        assert transport.tagged == (kind != "batched")
        left, right = (rank - 1) % size, (rank + 1) % size
        for length in (0, 3, 100_000):
            from_left, from_right = torch.zeros(length), torch.zeros(length)
            messages = [
                Message(from_left, left, 1, receive=True),
                Message(from_right, right, 2, receive=True),
                Message(torch.full((length,), 10.0 + rank), right, 1, receive=False),
                Message(torch.full((length,), 20.0 + rank), left, 2, receive=False),
            ]
            for work in transport.post(messages, "exchange"):
                work.wait(LIMIT)
            assert bool((from_left == 10 + left).all())
            assert bool((from_right == 20 + right).all())
        meet_at_end(transport.group, 20)

    run(size, program, kind)


def test_a_wait_over_gloo_moves_messages_past_it() -> None:
    def program(transport: ProcessGroupTransport) -> None:
        group = dist.new_group()
        other = ProcessGroupTransport(group, CPU)  # all over gloo
        x, y = torch.full((100_000,), transport.rank), torch.tensor(transport.rank)
        if transport.rank == 0:
            earlier = transport.post([Message(x, 1, 1, receive=True)], "first")
            other.post([Message(y, 1, 1, receive=True)], "second")[0].wait(LIMIT)
            earlier[0].wait(LIMIT)
            assert x[-1] == y == 1
        else:
            transport.post([Message(x, 0, 1, receive=False)], "first")[0].wait(LIMIT)
            other.post([Message(y, 0, 1, receive=False)], "second")[0].wait(LIMIT)
        meet_at_end(group, 20)

    run(2, program, "same host")


def failure(transport: ProcessGroupTransport, seconds: float) -> str:
    """Wait for a message that is never sent, and return what kind of failure that is."""
    message = Message(torch.zeros(1), 1 - transport.rank, 1, receive=True)
    with pytest.raises(RuntimeError) as caught:
        transport.post([message], "never sent")[0].wait(timedelta(seconds=seconds))
    return failure_kind(caught.value)


@pytest.mark.parametrize("kind", ["gloo", "same host"])
def test_abort_ends_the_waits_of_all_ranks(kind: str) -> None:
    def program(transport: ProcessGroupTransport) -> None:
        if transport.rank == 0:
            threading.Timer(0.2, transport.abort).start()
        assert failure(transport, 20) == "lost"
        assert transport.alive()
        dist.destroy_process_group()
        assert not transport.alive()

    run(2, program, kind)


def test_after_a_timeout_a_gloo_group_is_lost() -> None:
    def program(transport: ProcessGroupTransport) -> None:
        expected = ("timeout", 0.3) if transport.rank == 0 else ("lost", 20)
        assert failure(transport, expected[1]) == expected[0]

    run(2, program)


@pytest.mark.parametrize("kind", ["gloo", "same host"])
def test_staged_tensors_are_read_at_once_and_written_at_the_end(kind: str) -> None:
    """Memory of the CPU stands in for that of a device, which no message may touch."""

    def program(transport: ProcessGroupTransport) -> None:
        rank, x = transport.rank, torch.full((100_000,), float(transport.rank))
        with pytest.warns(UserWarning, match="NCCL is faster") if rank == 0 else nullcontext():
            staged = StagedTransport(transport.group, CPU)
        if transport._same_host is not None:
            staged.use_same_host(transport._same_host)
        if rank == 0:
            works = staged.post([Message(x, 1, 1, receive=False)], "")
            x.fill_(7)  # before the peer asks for it
            dist.barrier()
        else:
            dist.barrier()
            works = staged.post([Message(x, 0, 1, receive=True)], "")
        for work in works[:-1]:
            work.wait(LIMIT)
        assert bool((x == (7 if rank == 0 else 1)).all())
        works[-1].wait(LIMIT)
        assert bool((x == (7 if rank == 0 else 0)).all())
        meet_at_end(transport.group, 20)

    run(2, program, kind)


def test_gloo_refuses_tensors_of_an_accelerator() -> None:
    def program(transport: ProcessGroupTransport) -> None:
        with pytest.raises(ContextError, match="expected a backend for tensors on cuda, got gloo"):
            ProcessGroupTransport(transport.group, torch.device("cuda"))

    run(1, program)


def test_meeting_at_the_end_names_a_timeout() -> None:
    def program(transport: ProcessGroupTransport) -> None:
        if transport.rank == 0:
            with pytest.raises(RuntimeError):
                meet_at_end(transport.group, 0.3)

    run(2, program)


def test_batches_of_all_ranks_fit_together() -> None:
    """A batch ends when the messages in it have: run them all, and nobody gets stuck."""
    size, each = 5, 150
    batches: dict[int, list[list[Message]]] = {}
    for rank in range(size):
        peers = [peer for peer in range(size) if peer != rank and (peer + rank) % 4]
        messages = [
            Message(torch.empty(0), peer, 0, receive)
            for receive in (True, False)
            for peer in peers
            for _ in range(each)
        ]
        batches[rank] = in_batches(messages, rank, size)
        assert max(map(len, batches[rank])) <= 256
    done = dict.fromkeys(range(size), 0)  # batches that have ended

    def posted(rank: int, batch_count: int) -> Counter[tuple[int, int]]:
        """Count the messages in the first batches of a rank, by source and destination."""
        begun = [message for batch in batches[rank][:batch_count] for message in batch]
        return Counter((m.peer, rank) if m.receive else (rank, m.peer) for m in begun)

    while any(done[rank] < len(batches[rank]) for rank in range(size)):
        begun = {rank: posted(rank, done[rank] + 1) for rank in range(size)}
        ended = [
            rank
            for rank in range(size)
            if done[rank] < len(batches[rank])
            and all(
                begun[pair[0] if pair[1] == rank else pair[1]][pair] >= count
                for pair, count in begun[rank].items()
            )
        ]
        assert ended, f"every rank waits: {done}"
        for rank in ended:
            done[rank] += 1
