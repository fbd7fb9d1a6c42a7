"""Measures what ``SeededDataset`` costs per sample."""

from __future__ import annotations

import random
from functools import partial
from statistics import median
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, SeededDataset, global_batch_sampler

from ..harness import format_table, is_tiny
from ..timing import race

BATCH_SIZES = (1, 32, 1024)


class SeededByHand:
    """Seeds the generators from the index. Unlike ours, it doesn't restore them afterward."""

    def __getitem__(self, index: int) -> int:
        torch.default_generator.manual_seed(index)
        np.random.seed(index)
        random.seed(index)
        return index


def measure(batch_size: int, length: int) -> list[str]:
    """Time an epoch of each dataset, and return the table's row."""
    ring = Exchange(Ring, RawDDPAdapter(alone=True))
    sampler = global_batch_sampler(range(length), ring, batch_size=batch_size, replicate=())
    sampler.set_epoch(0)
    datasets: dict[str, Any] = {
        "plain": range(length),
        "by hand": SeededByHand(),
        "ours": SeededDataset(range(length)),
    }
    calls: dict[str, Any] = {
        name: partial(list, DataLoader(dataset, batch_sampler=sampler, collate_fn=len))
        for name, dataset in datasets.items()
    }
    times = race(ring, calls)
    ratio = median(np.divide(times["ours"], times["by hand"]))
    plain, by_hand, ours = (f"{median(x) / length * 1e6:.1f} µs" for x in times.values())
    return [str(batch_size), plain, by_hand, f"{ours} ({ratio:.2g}x)"]


def report() -> str:
    """Return the table."""
    rows = [measure(batch_size, 64 if is_tiny() else 4096) for batch_size in BATCH_SIZES]
    return format_table(["batch size", "unseeded", "by hand", "`SeededDataset`"], rows)
