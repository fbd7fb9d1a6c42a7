"""Times ``gather_samples`` on the records of a detection model against ``all_gather_object``."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler

from collectives import Exchange, Ring, gather_samples

from .exchange import Job, format_results, measure
from .harness import Times, run_ranks

IMAGES = 5000
MAX_BOXES = 100

Record = dict[str, Tensor]


def detect() -> Record:
    """Return a record like those of torchvision's detection models."""
    count = int(torch.randint(MAX_BOXES + 1, ()))
    return {
        "boxes": torch.rand(count, 4),
        "scores": torch.rand(count),
        "labels": torch.randint(80, (count,)),
    }


def measure_records() -> dict[str, Times]:
    """Time both ways to gather the records on this rank."""
    torch.manual_seed(dist.get_rank())
    dataset: Any = range(IMAGES)
    loader = DataLoader(dataset, batch_size=8, sampler=DistributedSampler(dataset, shuffle=False))
    outputs = [[detect() for _ in batch] for batch in loader]

    def baseline() -> list[Record]:
        own = [record for output in outputs for record in output]
        gathered: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(gathered, own)
        return [record for records in zip(*gathered, strict=True) for record in records]

    def ours(exchange: Exchange) -> object:
        return gather_samples(outputs, loader, exchange)

    title = f"{IMAGES:,} records with up to {MAX_BOXES} boxes"
    return measure(Ring(2), [Job(title, baseline, ours)])


def report() -> str:
    """Run the job on two ranks, and return the table."""
    return format_results(run_ranks(2, measure_records)[0])
