"""Measures the memory and time of a large-image ResNet-50 training step with domain_parallel."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.parallel import domain_parallel

from ..harness import (
    Cost,
    device,
    dtype,
    fits,
    format_memory,
    format_table,
    format_times,
    host_time_label,
    is_tiny,
    measure_cost,
    on_gpus,
    run_ranks,
    worst,
)


class Sizes(NamedTuple):
    """The problem size. Images are square, with ``side`` pixels per side."""

    world_sizes: Sequence[int]
    batch_size: int
    side: int


def _sizes() -> Sizes:
    if is_tiny():
        return Sizes(world_sizes=(1, 2), batch_size=1, side=64)
    if on_gpus():
        return Sizes(world_sizes=(1, 2, 4, 8), batch_size=2, side=2048)
    return Sizes(world_sizes=(1, 2), batch_size=1, side=1536)


def _make_model() -> nn.Module:
    from transformers import ResNetConfig, ResNetForImageClassification

    config = ResNetConfig()  # The default is ResNet-50.
    if is_tiny():
        config = ResNetConfig(depths=[1], hidden_sizes=[64])
    model: nn.Module = ResNetForImageClassification(config)
    return model.to(device())


def _measure() -> Cost:
    sizes = _sizes()
    torch.manual_seed(0)
    model = _make_model()
    images = torch.randn(sizes.batch_size, 3, sizes.side, sizes.side).to(device())
    labels = torch.zeros(sizes.batch_size, dtype=torch.long, device=device())
    if on_gpus():  # Tensor cores need this format.
        model.to(memory_format=torch.channels_last)
        images = images.contiguous(memory_format=torch.channels_last)

    exchange = Exchange(Ring, RawDDPAdapter())
    if exchange.size > 1:
        domain_parallel(model, exchange, dims={2: "ring"})
        model = DistributedDataParallel(model)

    def step(x: Tensor) -> None:
        with torch.autocast(device().type, dtype(), enabled=on_gpus()):
            loss = model(x, labels=labels).loss
        exchange.join(loss).backward()

    for _ in range(2):  # Allocate the gradients. DDP rebuilds its buckets in the second step.
        step(images[..., :128, :32])
    return measure_cost(lambda: step(images))


def _describe(sizes: Sizes) -> str:
    start = "This table measures one forward and backward pass of ResNet-50 on"
    if on_gpus():
        return (
            f"{start} {sizes.side} x {sizes.side} images with a batch size of {sizes.batch_size},"
            " using the channels-last format and bfloat16 autocast. Multi-rank runs use DDP."
        )
    return (
        f"{start} a {sizes.side} x {sizes.side} image in float32. The ranks use DDP. They're"
        f" single-threaded and share {os.cpu_count()} cores, while a single process only uses one,"
        " so **the multi-rank runs are faster because they have more cores.**"
    )


def report(world_sizes: Sequence[int] | None = None) -> str:
    """Return a Markdown table that compares each world size with a single process."""
    sizes = _sizes()
    costs = {}
    for world_size in filter(fits, world_sizes or sizes.world_sizes):
        costs[world_size] = worst(run_ranks(world_size, _measure, equalize=False))

    rows = []
    for world_size, cost in costs.items():
        memory = format_memory(cost, baseline=costs[1])
        times = format_times(cost, baseline=costs[1])
        rows.append([str(world_size), memory, *times])
    header = ["ranks", "memory added per rank (MiB)", "step time", f"{host_time_label()} per rank"]
    return f"{_describe(sizes)}\n\n{format_table(header, rows)}"


if __name__ == "__main__":
    print(report(world_sizes=(1, 2, 4)))
