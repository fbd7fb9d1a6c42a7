"""Tests every asynchronous operation with its start and wait placed in different contexts.

The reference is the same model without any wrapper, using PyTorch's built-in collectives.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, functional
from collectives.errors import ExchangeError
from tests.support.asynchronous import NAMES, SHIFTS, call, finish, join, sample

OPERATIONS: list[tuple[str, dict[str, Any]]] = [
    *((name, {}) for name in NAMES),
    ("reduce_scatter", {"op": "mean"}),
    ("all_reduce", {"op": "max"}),
]
WRAPPERS = ("checkpoint", "reentrant", "DDP", "static DDP", "FSDP2")
UNUSED = ("dropped", "read by rank 0", "read by rank 0 after backward")
PLACES = (*WRAPPERS, "step", *UNUSED)
Start = Callable[[Tensor], Any]


class TorchSum(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, x: Tensor) -> Tensor:
        total = x.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(total)
        return total

    @staticmethod
    def backward(_: Any, gradient: Tensor) -> Any:
        return torch_sum(gradient)


torch_sum: Any = TorchSum.apply


def with_torch(name: str, x: Tensor, op: str = "sum") -> Any:
    """Compute the expected result by gathering all inputs, each of which has one row per rank."""
    rank, size = dist.get_rank(), dist.get_world_size()
    inputs = torch_sum(torch.stack([x * (other == rank) for other in range(size)]))
    left, right = inputs[rank - 1], inputs[(rank + 1) % size]
    reduced = getattr(inputs, "amax" if op == "max" else op)(0)
    return {
        "shift": left,
        "exchange": (-left, right),
        "permute": right,
        "all_gather": inputs.flatten(0, 1),
        "reduce_scatter": reduced[rank : rank + 1],
        "all_reduce": reduced,
        "all_to_all": inputs[:, rank],
    }[name]


class Starter(nn.Linear):
    def forward(self, x: Tensor, start: Any = None) -> Any:
        return start(super().forward(x).tanh())


class Waiter(nn.Linear):
    def forward(self, x: Tensor, started: Any = None) -> Tensor:
        total = super().forward(x)
        for y in finish(started):
            total = total + super().forward(y).sin().mean(0)
        return total


def wrap(module: nn.Module, place: str, device: torch.device) -> Any:
    if place == "FSDP2":
        mesh = init_device_mesh(device.type, (dist.get_world_size(),))
        return fully_shard(module, mesh=mesh, reshard_after_forward=True)
    if place == "DDP":
        return DistributedDataParallel(module, find_unused_parameters=True)
    if place == "static DDP":
        return DistributedDataParallel(module, static_graph=True)
    return partial(checkpoint, module, use_reentrant=place == "reentrant")


def train(
    owner: Any, start: Start, device: torch.device, place: str, wrapped: tuple[int, ...] = ()
) -> list[Any]:
    """Return the gradients from two steps, with the weight gradients averaged across ranks."""
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    modules = [kind(4, 4).to(device, torch.float64) for kind in (Starter, Waiter)]
    starter, waiter = (
        wrap(module, place, device) if i in wrapped else module for i, module in enumerate(modules)
    )
    seen: list[Any] = []
    for step in range(2):
        x = sample(rank + 10 * step, size, 4, device=device).requires_grad_()
        started = starter(x, start)
        if place == "step":
            join(owner, x.square().sum()).backward()
        if place == "dropped" and rank == step:
            started = None
        if place == "read by rank 0" and rank == 0:
            seen += finish(started)
        y = waiter(x, [] if place in UNUSED else started)
        join(owner, y.square().sum()).backward()
        if place == "read by rank 0 after backward" and rank == 0:
            seen += finish(started)
        seen.append(x.grad)
        for i, module in enumerate(modules):
            gradient = module.weight.grad
            if isinstance(gradient, DTensor):
                gradient = gradient.full_tensor()
            elif gradient is not None and not ("DDP" in place and i in wrapped):
                gradient = torch_sum(gradient) / size
            seen.append(gradient)
            module.zero_grad()
    return seen


def check(place: str) -> None:
    """Check every operation in one of the scenarios in ``PLACES``.

    If the scenario is one of the ``WRAPPERS``, it's tested three ways: wrapping only the start of
    the call, only its ``wait()``, and both.
    """
    ring = Exchange(Ring, RawDDPAdapter(), timeout=60)
    sides: Any = [(0,), (1,), (0, 1)] if place in WRAPPERS else [()]
    for name, options in OPERATIONS:
        expected = train(None, partial(with_torch, name, **options), ring.device, place)
        for owner, wrapped in itertools.product((ring, functional), sides):
            start = partial(call, owner, name, ring.size, async_op=True, **options)
            if place == "read by rank 0 after backward" and owner is ring and name in SHIFTS:
                # With grad enabled, this late wait would add a backward exchange to rank 0's next
                # step.
                start = torch.no_grad()(start)
            if place == "reentrant":  # The "checkpoint" case tests the fix that the error suggests.
                with pytest.raises(ExchangeError, match="use_reentrant=False"):
                    train(owner, start, ring.device, place, wrapped)
                ring.mark_step()
            else:
                found = train(owner, start, ring.device, place, wrapped)
                assert_close(found, expected, msg=f"{place} around {wrapped}: {start}")


def check_streams(side: str, order: int) -> None:
    """Check the derivatives up to ``order``, with the start or the wait on a side stream."""
    ring = Exchange(Ring, RawDDPAdapter())
    main, other = torch.cuda.current_stream(), torch.cuda.Stream()

    def reuse_memory() -> None:
        _ = [torch.ones(8, device=ring.device) for _ in range(64)]

    def run(start: Start, first: Any, second: Any, grad: Any) -> list[Tensor]:
        with torch.cuda.stream(first):
            x = sample(ring.rank, ring.size, 4, device=ring.device).requires_grad_()
            started = start(x * x)
        with torch.cuda.stream(second):
            terms = finish(started)
            del started
            for i in range(1, order + 1):
                loss = torch.stack([((ring.rank + 1) * y * y).sum() for y in terms]).sum()
                terms = grad(loss, x, create_graph=i < order)
                for stream in (second, first):
                    with torch.cuda.stream(stream):
                        reuse_memory()
        torch.cuda.synchronize()
        ring.mark_step()
        return terms

    streams = (other, main) if side == "start" else (main, other)
    for name, options in OPERATIONS:
        expected = run(partial(with_torch, name, **options), main, main, torch.autograd.grad)
        for owner, grad in (
            (ring, partial(ring.grad, same_loss=False)),
            (functional, torch.autograd.grad),
        ):
            start = partial(call, owner, name, ring.size, async_op=True, **options)
            assert_close(run(start, *streams, grad), expected, msg=str(start))
