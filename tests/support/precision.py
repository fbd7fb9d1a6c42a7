"""Compares low-precision results with single-process results."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

import torch
from torch import Tensor

from collectives import Adapter, Exchange, Graph, Ring
from collectives.nn import scan_states
from tests.support.operations import OPERATIONS, Operation


def decayed_prefix(xs: list[Tensor], rank: int) -> Tensor:
    return sum((0.875**age * x for age, x in enumerate(reversed(xs[:rank]))), 0 * xs[rank])


def mean(xs: list[Tensor], _: int) -> Tensor:
    return torch.stack(xs).mean(0)


COMPLETE_GRAPH = {
    "neighbor_all_gather, complete": Operation(
        lambda e, x: torch.stack(e.neighbor_all_gather(x)),
        lambda xs, r: torch.stack([xs[source] for source in Graph.complete(len(xs)).sources(r)]),
    ),
    "neighbor_all_reduce, complete": Operation(lambda e, x: e.neighbor_all_reduce(x), mean),
}
# The results and gradients of linear operations must be the exact values, rounded once.
LINEAR = {
    **{
        name: OPERATIONS[name]
        for name in ("all_gather", "all_reduce", "reduce_scatter", "broadcast")
    },
    **{name: OPERATIONS[name] for name in ("halo_exchange", "halo_reduce", "neighbor_all_reduce")},
    **COMPLETE_GRAPH,
    "all_reduce, mean": Operation(lambda e, x: e.all_reduce(x, "mean"), mean),
    "reduce_scatter, mean": Operation(
        lambda e, x: e.reduce_scatter(x, op="mean"), lambda xs, r: mean(xs, r).chunk(len(xs))[r]
    ),
    "scan_states, constant decay": Operation(
        lambda e, x: scan_states(x.new_full((), 0.875), x, e), decayed_prefix
    ),
}
# These are compared with torch computing the same formula in one process and in the same dtype.
LOOPS = ["ring_pass", "scan_states"]
CASES = LINEAR | {name: OPERATIONS[name] for name in LOOPS}
# Attention needs centered inputs. Otherwise all rows have nearly the same output and the same
# rounding error, which then does not average out.
CASES["ring_attention"] = Operation(
    lambda e, x: OPERATIONS["ring_attention"].call(e, 2 * x - 2),
    lambda xs, r: OPERATIONS["ring_attention"].reference([2 * x - 2 for x in xs], r),
)
Sampler = Callable[[int, tuple[int, ...]], Tensor]


def positive(seed: int, shape: tuple[int, ...]) -> Tensor:
    """Return positive values, for which a rounding bias does not cancel."""
    return 0.5 + torch.rand(shape, generator=torch.Generator().manual_seed(seed))


def near_overflow(seed: int, shape: tuple[int, ...]) -> Tensor:
    """Return values of 40,000 with random signs, whose partial sums often overflow fp16."""
    return torch.where(positive(seed, shape) > 1, 40_000.0, -40_000.0)


@lru_cache(maxsize=4)  # Simulated ranks share the result.
def single_process(
    name: str, size: int, numel: int, sample: Sampler, dtype: torch.dtype, compute: torch.dtype
) -> list[tuple[Tensor, Tensor, Tensor, Tensor]]:
    """Return the input, upstream gradient, result and input gradient of each rank."""
    shape = (numel // (32 * size) * size, 32)
    xs = [sample(rank, shape).to(dtype).to(compute).requires_grad_() for rank in range(size)]
    ys = [CASES[name].reference(xs, rank) for rank in range(size)]
    upstream = [sample(size + rank, y.shape).to(dtype) for rank, y in enumerate(ys)]
    grads = torch.autograd.grad(ys, xs, upstream, materialize_grads=True)
    return list(zip(xs, upstream, ys, grads, strict=True))


def check(adapter: Adapter, name: str, numel: int = 4096, *, upcasts: bool = False) -> None:
    exchange = Exchange(Graph.complete if name in COMPLETE_GRAPH else Ring, adapter)
    runs = [(positive, torch.bfloat16), (positive, torch.float16)]
    for sample, dtype in [*runs, (near_overflow, torch.float16)] if name in LINEAR else runs:
        case = (name, exchange.size, numel, sample, dtype)
        x, upstream, *exact = single_process(*case, torch.float64)[exchange.rank]
        x = x.detach().to(exchange.device, dtype).requires_grad_()
        if upcasts:
            y = CASES[name].call(exchange, x.float()).to(dtype)
        else:
            y = CASES[name].call(exchange, x)
        assert y.dtype == dtype
        y.backward(upstream.to(exchange.device))
        actual = [y.cpu(), (torch.zeros_like(x) if x.grad is None else x.grad).cpu()]
        eps = torch.finfo(dtype).eps
        for i, phase in enumerate(["forward", "backward"]):
            label = f"{name}, {phase}, {dtype}, {sample.__name__}"
            target, error = exact[i], actual[i] - exact[i]
            if name in LINEAR:
                fits = target.abs() <= torch.finfo(dtype).max
                slack = 1e-5 * target.abs().max()  # Allows for the float32 accumulation.
                assert (error.abs() <= (target.to(dtype) - target).abs() + slack)[fits].all(), label
            else:
                baseline = single_process(*case, dtype)[exchange.rank][2 + i]
                assert error.norm() <= 1.5 * (baseline - target).norm(), label
            if sample is positive:
                assert error.mean().abs() <= eps / 8 * target.abs().mean(), f"biased: {label}"
