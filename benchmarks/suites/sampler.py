"""Compares ``global_batch_sampler`` with PyTorch's samplers on one rank of a large job."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch.utils.data import BatchSampler, DistributedSampler, WeightedRandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from collectives import Adapter, Exchange, Ring, global_batch_sampler
from collectives.testing import simulate

from ..harness import format_table, is_tiny, measure_cost, run_ranks
from ..timing import format_duration

LENGTHS = (10_000_000, 100_000_000)
TINY_LENGTHS = (128_000,)
WORLD_SIZES = (1, 8, 64)
GLOBAL_BATCH_SIZE = 4096


class Indices:
    """A dataset that returns the indices themselves, so that loading a batch costs nothing."""

    def __init__(self, length: int) -> None:
        self.length = length

    def __len__(self) -> int:
        return self.length

    def __getitems__(self, indices: list[int]) -> list[int]:
        return indices


class Result(NamedTuple):
    """What a sampler costs one rank. Times are in seconds, and memory is in MiB."""

    first_batch: float
    epoch: float
    resume: float
    memory: float


MakeSampler = Callable[[Any, Adapter], Any]


def baseline(dataset: Any, adapter: Adapter) -> Any:
    """Return the batch sampler that a DataLoader builds from a ``DistributedSampler``."""
    sampler: Any = DistributedSampler(dataset, adapter.size, adapter.rank)
    return BatchSampler(sampler, GLOBAL_BATCH_SIZE // adapter.size, drop_last=False)


def ours(dataset: Any, adapter: Adapter) -> Any:
    """Return this library's batch sampler."""
    ring = Exchange(Ring, adapter)
    return global_batch_sampler(dataset, ring, batch_size=GLOBAL_BATCH_SIZE, replicate=())


def weighted_order(length: int) -> WeightedRandomSampler:
    """Return a sampler that makes one draw for each of ``length`` random weights."""
    torch.manual_seed(0)  # PyTorch's sampler only resumes correctly if it draws the same indices.
    weights: Any = torch.rand(length)
    return WeightedRandomSampler(weights, length)


def weighted_baseline(dataset: Any, _adapter: Adapter) -> Any:
    """Return the batch sampler that a DataLoader builds from a ``WeightedRandomSampler``."""
    return BatchSampler(weighted_order(len(dataset)), GLOBAL_BATCH_SIZE, drop_last=False)


def weighted_ours(dataset: Any, adapter: Adapter) -> Any:
    """Return this library's batch sampler around the same ``WeightedRandomSampler``."""
    return ours(weighted_order(len(dataset)), adapter)


def make_loader(make_sampler: MakeSampler, length: int, adapter: Adapter) -> Any:
    """Return a loader that yields lists of indices."""
    dataset: Any = Indices(length)
    sampler = make_sampler(dataset, adapter)
    return StatefulDataLoader(dataset, batch_sampler=sampler, collate_fn=lambda batch: batch)


def measure_rank(make_sampler: MakeSampler, length: int, adapter: Adapter) -> Result:
    """Run an epoch, then resume from its middle and check that we get the right batch."""
    next(iter(make_loader(make_sampler, GLOBAL_BATCH_SIZE, adapter)))  # Finish any lazy imports.
    seen: dict[str, Any] = {}

    def run_epoch() -> None:
        start = time.perf_counter()
        loader = make_loader(make_sampler, length, adapter)
        batches = iter(loader)
        count = len(next(batches))
        seen["first_batch"] = time.perf_counter() - start
        count += sum(map(len, islice(batches, len(loader) // 2)))
        seen["state"] = loader.state_dict()
        seen["next_batch"] = next(batches)
        count += len(seen["next_batch"]) + sum(map(len, batches))
        if count != length // adapter.size:
            raise AssertionError(f"{make_sampler.__name__}: the epoch had {count} samples")

    epoch = measure_cost(run_epoch)

    start = time.perf_counter()
    resumed = make_loader(make_sampler, length, adapter)
    resumed.load_state_dict(seen["state"])
    batch = next(iter(resumed))
    resume = time.perf_counter() - start
    if batch != seen["next_batch"]:
        raise AssertionError(f"{make_sampler.__name__}: the loader resumed with another batch")
    return Result(seen["first_batch"], epoch.time, resume, epoch.memory)


def measure(make_sampler: MakeSampler, length: int, world_size: int) -> Result | None:
    """Measure rank 0 of a simulated job. Samplers don't communicate, so the others do nothing."""

    def program(adapter: Adapter) -> Result | None:
        return measure_rank(make_sampler, length, adapter) if adapter.rank == 0 else None

    return simulate(world_size, program)[0]


def format_result(result: Result, reference: Result | None = None) -> list[str]:
    """Format the times and the memory, each followed by its ratio to ``reference`` if given."""
    cells = [*map(format_duration, result[:-1]), f"{result.memory:,.0f}"]
    if reference is None:
        return cells
    pairs = zip(cells, result, reference, strict=True)
    return [f"{cell} ({value / base:.2g}x)" if base else cell for cell, value, base in pairs]


def report() -> str:
    """Measure each sampler once, in a new process, and return the table."""
    run = partial(run_ranks, 1, measure, equalize=False)
    lengths = TINY_LENGTHS if is_tiny() else LENGTHS
    jobs: list[tuple[int, int, str, MakeSampler, MakeSampler]] = [
        (length, world_size, "`DistributedSampler`", baseline, ours)
        for length in lengths
        for world_size in WORLD_SIZES
    ]
    # PyTorch's weighted sampler can't be split across ranks, and takes at most 2**24 weights.
    jobs.append((lengths[0], 1, "`WeightedRandomSampler`", weighted_baseline, weighted_ours))
    rows = []
    for length, world_size, name, make_reference, make_ours in jobs:
        (reference,) = run(make_reference, length, world_size)
        (result,) = run(make_ours, length, world_size)
        assert reference is not None
        assert result is not None
        rows.append([f"{length:,}", str(world_size), name, *format_result(reference)])
        rows.append(["", "", "ours", *format_result(result, reference)])
    header = ["samples", "ranks", "sampler", "first batch", "epoch", "resume", "memory (MiB)"]
    return format_table(header, rows)
