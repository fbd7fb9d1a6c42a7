"""Times ``gather_samples`` on the records of a detection model against plain torch."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler

from collectives import Ring, gather_samples

from .exchange import BASELINE, REPEAT, format_results, make_exchanges
from .harness import Times, run_ranks
from .messages import all_gather

IMAGES = 2000
MAX_BOXES = 100
ROUNDS = 5

Record = dict[str, Tensor]


def detect() -> Record:
    """Return a record like those of torchvision's detection models."""
    count = int(torch.randint(MAX_BOXES + 1, ()))
    return {
        "boxes": torch.rand(count, 4),
        "scores": torch.rand(count),
        "labels": torch.randint(80, (count,)),
    }


def gather_flat(records: list[Record], ids: Tensor) -> list[Record]:
    """Gather one tensor for each key, and return the records by id and without duplicates."""
    own_counts = torch.tensor([record["scores"].size(0) for record in records])
    ids, counts = all_gather(torch.stack([ids, own_counts], dim=1)).unbind(1)
    lengths = counts.view(dist.get_world_size(), -1).sum(1).tolist()
    columns = {}
    for key in records[0]:
        flat = torch.cat([record[key] for record in records])
        columns[key] = all_gather(flat, lengths).split_with_sizes(counts.tolist())
    rows = dict(zip(ids.tolist(), range(len(ids)), strict=True))
    return [{key: column[rows[i]] for key, column in columns.items()} for i in sorted(rows)]


def measure_records(form: str) -> Times:
    """Time all ways to gather the records on this rank. ``form`` is "ids" or "loader"."""
    torch.manual_seed(dist.get_rank())
    dataset: Any = range(IMAGES)
    loader = DataLoader(dataset, batch_size=8, sampler=DistributedSampler(dataset, shuffle=False))
    outputs = [[detect() for _ in batch] for batch in loader]
    options: dict[str, Any] = {form: list(loader) if form == "ids" else loader}

    def baseline() -> list[Record]:
        ids = torch.cat(options["ids"]) if form == "ids" else torch.tensor(list(loader.sampler))
        return gather_flat([record for output in outputs for record in output], ids)

    def pickled() -> list[Record]:
        own = [record for output in outputs for record in output]
        gathered: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(gathered, own)
        return [record for records in zip(*gathered, strict=True) for record in records]

    calls: dict[str, Callable[[], Any]] = {BASELINE: baseline, REPEAT: baseline}
    for name, exchange in make_exchanges(Ring(2)).items():
        calls[name] = partial(gather_samples, outputs, exchange, **options)
    calls["`all_gather_object`"] = pickled
    expected = baseline()
    for name, call in calls.items():
        for record, other in zip(call(), expected, strict=True):
            if not all(torch.equal(record[key], other[key]) for key in other):
                raise AssertionError(f"{name}: the records differ")

    # A call takes so long that one per round is enough.
    times: Times = {name: [] for name in calls}
    for _ in range(ROUNDS):
        for name, call in calls.items():
            gc.collect()  # No call should pay for the garbage of another.
            dist.barrier()
            start = time.perf_counter()
            call()
            times[name].append(time.perf_counter() - start)
    return times


def report() -> str:
    """Run the job on two ranks, and return the table."""
    results = {}
    for form in ("ids", "loader"):
        title = f"{IMAGES:,} records with up to {MAX_BOXES} boxes, `{form}=`"
        results[title] = run_ranks(2, partial(measure_records, form))[0]
    return format_results(results)
