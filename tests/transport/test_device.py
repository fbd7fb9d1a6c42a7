"""Tests for batching. The rest of the device transport is tested in tests/accelerator."""

from __future__ import annotations

from collections import Counter

import torch

from collectives.transport import Message
from collectives.transport.device import MAX_BATCH_SIZE, split_into_batches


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
        batches[rank] = split_into_batches(messages, rank, size)
        assert max(map(len, batches[rank])) <= MAX_BATCH_SIZE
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
