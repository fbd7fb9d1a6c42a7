"""Compares batch norm on sharded tensors with a single process."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh
from collectives.parallel import full_tensor, shard
from tests.support import accelerator
from tests.support.rules import with_empty_shard
from tests.support.sharded import noise

KERNELS = [
    "batch_norm_stats",
    "batch_norm_gather_stats_with_counts",
    "batch_norm_elemt",
    "batch_norm_backward_reduce",
    "batch_norm_backward_elemt",
]
Split = Callable[[Tensor], Tensor]


def device() -> torch.device:
    return accelerator.device() if torch.cuda.is_available() else torch.device("cpu")


def make_split(world_size: int) -> Split:
    """Shard along two axes on four ranks. On three, leave one without rows."""
    mesh = Mesh((2, 2) if world_size == 4 else (world_size, 1))
    exchange = Exchange(mesh, RawDDPAdapter())

    def split(x: Tensor) -> Tensor:
        dims = {2: 0, 3: 1} if x.dim() > 3 else {0: 0}
        sharded = shard(x, exchange, dims, check=False)
        return with_empty_shard(sharded) if world_size == 3 else sharded

    return split


def make_norm(cls: Any = nn.BatchNorm2d, **options: Any) -> nn.Module:
    norm: nn.Module = cls(4, momentum=0.3, **options)
    for parameter in norm.parameters():
        parameter.data.copy_(noise(4))
    return norm.to(device())


def make_input(*shape: int) -> Tensor:
    return (noise(*shape) + 3).to(device())


def step(norm: nn.Module, full: Tensor, split: Split, order: int = 1) -> dict[str, Any]:
    """Apply a copy of the layer twice, and return the result, the gradients and the buffers."""
    norm = copy.deepcopy(norm)
    x = full.clone().requires_grad_()
    hidden = norm(split(x)).sin()
    y = full_tensor(checkpoint(norm, hidden, use_reentrant=False))
    loss = (y * full.cos()).sum()
    if order == 2:
        with torch.autograd.set_multithreading_enabled(False):
            gradients = torch.autograd.grad(loss, [x, *norm.parameters()], create_graph=True)
        loss = torch.stack([gradient.square().sum() for gradient in gradients]).sum()
    loss.backward()
    results = {name: parameter.grad for name, parameter in norm.named_parameters()}
    return {"y": y.detach(), "x": x.grad, **results, **dict(norm.named_buffers())}


def check(norm: nn.Module, full: Tensor, split: Split, order: int = 1) -> None:
    expected = step(norm, full, lambda x: x, order)
    torch.testing.assert_close(step(norm, full, split, order), expected, rtol=1e-9, atol=1e-9)
