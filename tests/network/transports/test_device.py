"""Tests for batching and private groups. The rest of this transport is in tests/accelerator."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from collectives._network.transports.device import MAX_BATCH_SIZE, split_into_batches
from collectives._protocol.transport import Message
from collectives._utils.torch_internals.private_groups import (
    errors_of_private_group,
    new_private_group,
)


def test_batches_of_all_ranks_complete_without_deadlock() -> None:
    size, batches = 5, {}
    for rank in range(size):
        messages = [
            Message(torch.empty(0), peer, receive)
            for receive in (True, False)
            for peer in range(size)
            if peer != rank and (peer + rank) % 4
            for _ in range(150)
        ]
        batches[rank] = split_into_batches(messages)
        assert max(map(len, batches[rank])) <= MAX_BATCH_SIZE
        # NCCL deadlocks if one end of a pair connects in two steps, and the other in one.
        assert {x[1:] for x in batches[rank][0]} == {x[1:] for x in messages}
    completed = [0] * size

    def posted(rank: int) -> Counter[tuple[int, bool]]:
        started = batches[rank][: completed[rank] + 1]
        return Counter((message.peer, message.receive) for batch in started for message in batch)

    def is_matched(rank: int) -> bool:
        counts = posted(rank).items()
        return all(posted(peer)[rank, not receive] >= count for (peer, receive), count in counts)

    while running := [rank for rank in range(size) if completed[rank] < len(batches[rank])]:
        ready = list(filter(is_matched, running))
        assert ready, f"deadlock after {completed} batches"
        for rank in ready:
            completed[rank] += 1


@pytest.mark.ranks(3)
def test_private_group_does_not_change_the_names_of_later_groups(rank: int, tmp_path: Path) -> None:
    """This uses gloo, so that it also runs on the versions of torch that have no emulator."""
    timeout = timedelta(seconds=10)
    pair = dist.new_group([0, 1])
    dist.new_group([2])  # Up to torch 2.13, every rank must be in the same number of groups.
    if rank < 2:
        store = dist.FileStore(str(tmp_path / "store"))  # type: ignore[attr-defined]
        private = new_private_group(pair, "gloo", store, "private", timeout)
        received = torch.empty(1)
        operations = [
            dist.P2POp(dist.isend, torch.tensor([1.0 + rank]), group=private, group_peer=1 - rank),
            dist.P2POp(dist.irecv, received, group=private, group_peer=1 - rank),
        ]
        for work in dist.batch_isend_irecv(operations):
            work.wait()
        assert received == 2 - rank
    for is_local in (True, False):
        group = dist.new_group(timeout=timeout, use_local_synchronization=is_local)
        count = torch.ones(1)
        dist.all_reduce(count, group=group)
        assert count == 3


@pytest.mark.ranks(1)
def test_private_group_raises_the_backend_error(tmp_path: Path) -> None:
    store = dist.FileStore(str(tmp_path / "store"))  # type: ignore[attr-defined]
    assert dist.group.WORLD is not None
    private = new_private_group(dist.group.WORLD, "gloo", store, "private", timedelta(seconds=10))
    with pytest.raises(RuntimeError, match="root rank"), errors_of_private_group():
        dist.broadcast(torch.ones(1), group=private, group_src=5)
