"""Memory and time of a ResNet-50 training step on one large image, with domain_parallel."""

from __future__ import annotations

import os
import re
import time
from pathlib import Path

import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.parallel import domain_parallel

from .harness import format_table, run_ranks

IMAGE_SIZE = 1536


def _memory_mib(field: str) -> float:
    """Return the current (VmRSS) or peak (VmHWM) resident memory of this process on Linux."""
    return int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024


def _measure() -> tuple[float, float, float]:
    """Return the peak memory that a step adds in MiB, and its wall and CPU time in seconds."""
    from transformers import ResNetConfig, ResNetForImageClassification

    torch.manual_seed(0)
    model = ResNetForImageClassification(ResNetConfig())  # The default is ResNet-50.
    exchange = Exchange(Ring, RawDDPAdapter())
    image = torch.randn(1, 3, IMAGE_SIZE, IMAGE_SIZE)
    if exchange.size > 1:
        domain_parallel(model, exchange, dims={2: "ring"})
    trained = torch.nn.parallel.DistributedDataParallel(model) if exchange.size > 1 else model

    def step(x: torch.Tensor) -> None:
        exchange.join(trained(x, labels=torch.tensor([0])).loss).backward()

    for _ in range(2):  # Allocate the gradients. DDP rebuilds its buckets in the second step.
        step(image[..., :128, :32])
    dist.barrier()
    memory, wall, cpu = _memory_mib("VmRSS"), time.perf_counter(), time.process_time()
    step(image)
    return _memory_mib("VmHWM") - memory, time.perf_counter() - wall, time.process_time() - cpu


def report(sizes: tuple[int, ...] = (1, 2)) -> str:
    """Return a Markdown table that compares each world size with a single process."""
    results = {n: list(map(max, zip(*run_ranks(n, _measure), strict=True))) for n in sizes}
    rows = []
    for ranks, values in results.items():
        cells = [
            f"{value:,.{digits}f} ({value / single:.2f}x)"
            for value, single, digits in zip(values, results[1], (0, 1, 1), strict=True)
        ]
        rows.append([str(ranks), *cells])
    header = ["ranks", "memory added per rank (MiB)", "step time (s)", "CPU time per rank (s)"]
    return (
        f"One forward and backward pass of ResNet-50 on a {IMAGE_SIZE} x {IMAGE_SIZE} image in"
        f" float32. The ranks are single-threaded, use DDP, and share {os.cpu_count()} cores.\n\n"
        + format_table(header, rows)
    )


if __name__ == "__main__":
    print(report((1, 2, 4)))
