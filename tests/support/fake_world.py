"""Fakes a default process group of any size within a single process."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

import torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore


@contextmanager
def fake_world(rank: int, size: int) -> Iterator[None]:
    """Initialize PyTorch's fake process group, which takes any rank and size but sends no data."""
    hook = sys.excepthook
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=size)
    sys.excepthook = hook  # Every init_process_group() call wraps the hook again.
    try:
        yield
    finally:
        dist.destroy_process_group()
