"""Checks that collectives on the code path for GPUs don't create a Python container per rank.

In a large job, those containers would trigger the garbage collector in every step.
"""

from __future__ import annotations

import gc
from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from collectives import Exchange
from tests.support.echo import BATCH_SIZE, echo_ring

SIZE = 4096
CALLS: dict[str, Callable[[Exchange, Tensor], Tensor]] = {
    "all_gather": lambda ring, x: ring.all_gather(x),
    "all_gather-same": lambda ring, x: ring.all_gather(x, shapes="same"),
    "all_gather-sizes": lambda ring, x: ring.all_gather(x, sizes=[BATCH_SIZE] * SIZE),
    "all_reduce": lambda ring, x: ring.all_reduce(x),
    "all_to_all": lambda ring, x: ring.all_to_all(x.repeat(SIZE), shapes="same"),
    "reduce_scatter": lambda ring, x: ring.reduce_scatter(x.repeat(SIZE)),
}


def count_collections(step: Callable[[], object]) -> int:
    """Count the garbage collections in a repeated step, if ``SIZE // 2`` containers trigger one."""
    step()
    thresholds = gc.get_threshold()
    gc.set_threshold(SIZE // 2)
    try:
        gc.collect(0)  # Reset the count of new containers.
        before = total_collections()
        step()
        return total_collections() - before
    finally:
        gc.set_threshold(*thresholds)


def total_collections() -> int:
    return sum(generation["collections"] for generation in gc.get_stats())


@pytest.mark.parametrize("name", CALLS)
def test_collective_creates_no_container_per_rank(name: str) -> None:
    ring = echo_ring(SIZE)
    x = torch.ones(BATCH_SIZE, requires_grad=True)
    assert count_collections(lambda: CALLS[name](ring, x).sum().backward()) == 0
