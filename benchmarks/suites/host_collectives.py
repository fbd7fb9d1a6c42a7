"""The collectives whose memory and traffic ``host.py`` counts, alongside PyTorch's own calls."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import ProcessGroup

from collectives import Exchange, functional

from ..harness import device
from .host_jobs import Step, Steps

RANKS = 8
SIMULATED_RANKS = (8, 64, 256)
ROWS = 128
COLUMNS = 1024
DTYPE = torch.bfloat16
INPUT_BYTES = ROWS * COLUMNS * DTYPE.itemsize

Function = Callable[[Tensor], Tensor]


class Collective(NamedTuple):
    """A collective to measure, which becomes one row of the results table.

    Args:
        title: The label of the row.
        prepare: Creates one step, given the step number and the group for PyTorch's calls. Our
            calls use the default group.
    """

    title: str
    prepare: Callable[[ProcessGroup, int], Steps]


class _Context(Protocol):
    adjoint: Function


class _WithAdjoint(torch.autograd.Function):
    """Makes a PyTorch collective differentiable by using another one as its backward pass."""

    @staticmethod
    def forward(ctx: _Context, x: Tensor, function: Function, adjoint: Function) -> Tensor:
        ctx.adjoint = adjoint
        return function(x)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor, None, None]:
        return ctx.adjoint(grad), None, None


def _random(rows: int) -> Tensor:
    return torch.randn(rows, COLUMNS).to(device(), DTYPE)


def _both_passes(
    ours: Function, forward: Function, backward: Function, rows: int = ROWS, output_rows: int = ROWS
) -> Steps:
    """Return forward and backward steps for ``ours`` and for the equivalent PyTorch calls."""
    x = _random(rows).requires_grad_()
    grad = _random(output_rows)

    def step_of(function: Callable[..., Tensor], *arguments: Function) -> Step:
        def step() -> Sequence[Tensor]:
            output = function(x, *arguments)
            return [output, *torch.autograd.grad(output, x, grad)]

        return step

    return Steps(step_of(ours), step_of(_WithAdjoint.apply, forward, backward))


# ---- PyTorch's calls -----------------------------------------------------------------------------


def _gather(group: ProcessGroup, sizes: list[int], x: Tensor) -> Tensor:
    result = x.new_empty(sum(sizes), COLUMNS)
    if len(set(sizes)) == 1:
        dist.all_gather_single(result, x, group=group)
    else:
        dist.all_gather(list(result.split(sizes)), x, group=group)
    return result


def _scatter_sum(group: ProcessGroup, sizes: list[int], x: Tensor) -> Tensor:
    result = x.new_empty(sizes[group.rank()], COLUMNS)
    if len(set(sizes)) == 1:
        dist.reduce_scatter_single(result, x, group=group)
    else:
        dist.reduce_scatter(result, list(x.split(sizes)), group=group)
    return result


def _reduce(group: ProcessGroup, op: dist.ReduceOp.RedOpType, x: Tensor) -> Tensor:
    result = x.clone()
    dist.all_reduce(result, op, group=group)
    return result


def _swap_chunks(group: ProcessGroup, sent: list[int], received: list[int], x: Tensor) -> Tensor:
    result = x.new_empty(sum(received), COLUMNS)
    dist.all_to_all_single(result, x, received, sent, group=group)
    return result


def _rotate(group: ProcessGroup, offset: int, x: Tensor) -> Tensor:
    result = torch.empty_like(x)
    send = dist.P2POp(dist.isend, x, (group.rank() + offset) % RANKS, group)
    receive = dist.P2POp(dist.irecv, result, (group.rank() - offset) % RANKS, group)
    for work in dist.batch_isend_irecv([send, receive]):
        work.wait()
    return result


# ---- Table rows ----------------------------------------------------------------------------------


def _all_gather(group: ProcessGroup, _step: int, last_rows: int = ROWS) -> Steps:
    sizes = [ROWS] * (RANKS - 1) + [last_rows]
    return _both_passes(
        functional.all_gather,
        forward=partial(_gather, group, sizes),
        backward=partial(_scatter_sum, group, sizes),
        rows=sizes[group.rank()],
        output_rows=sum(sizes),
    )


def _reduce_scatter(group: ProcessGroup, _step: int) -> Steps:
    sizes = [ROWS // RANKS] * RANKS
    return _both_passes(
        functional.reduce_scatter,
        forward=partial(_scatter_sum, group, sizes),
        backward=partial(_gather, group, sizes),
        output_rows=ROWS // RANKS,
    )


def _sum(group: ProcessGroup, _step: int) -> Steps:
    add = partial(_reduce, group, dist.ReduceOp.SUM)
    return _both_passes(functional.all_reduce, forward=add, backward=add)


def _maximum(group: ProcessGroup, _step: int) -> Steps:
    """Return forward-only steps, since PyTorch has no collective for the backward pass of max."""
    x = _random(ROWS)
    return Steps(
        ours=lambda: [functional.all_reduce(x, "max")],
        by_hand=lambda: [_reduce(group, dist.ReduceOp.MAX, x)],
    )


def _all_to_all(group: ProcessGroup, _step: int) -> Steps:
    sizes = [ROWS // RANKS] * RANKS
    swap_chunks = partial(_swap_chunks, group, sizes, sizes)
    return _both_passes(functional.all_to_all, forward=swap_chunks, backward=swap_chunks)


def _random_routes(rank: int, world_size: int, step: int) -> tuple[list[int], list[int]]:
    """Route rows to random ranks, and return how many we send to and receive from each rank."""
    generator = torch.Generator().manual_seed(step)
    destinations = torch.randint(world_size, (world_size, ROWS), generator=generator)
    sent = destinations[rank].bincount(minlength=world_size)
    received = (destinations == rank).sum(1)
    return sent.tolist(), received.tolist()


def simulated_all_to_all(exchange: Exchange, step: int, *, has_cat_sizes: bool) -> Step:
    """Return a simulated forward and backward step for an ``all_to_all`` with random sizes."""
    sent, received = _random_routes(exchange.rank, exchange.size, step)
    cat_sizes = received if has_cat_sizes else None
    x = torch.ones(ROWS, requires_grad=True)

    def run() -> Sequence[Tensor]:
        output = functional.all_to_all(x, sizes=sent, cat_sizes=cat_sizes)
        return torch.autograd.grad(output.sum(), x)

    return run


def _all_to_all_with_new_sizes(group: ProcessGroup, step: int) -> Steps:
    """Send each row to a random rank. Only PyTorch's call is given the receive sizes up front."""
    sent, received = _random_routes(group.rank(), RANKS, step)
    return _both_passes(
        partial(functional.all_to_all, sizes=sent),
        forward=partial(_swap_chunks, group, sent, received),
        backward=partial(_swap_chunks, group, received, sent),
        output_rows=sum(received),
    )


def _shift(group: ProcessGroup, _step: int) -> Steps:
    return _both_passes(
        functional.shift, forward=partial(_rotate, group, 1), backward=partial(_rotate, group, -1)
    )


COLLECTIVES = {
    "all_gather": Collective("`all_gather`", _all_gather),
    "all_gather_uneven": Collective(
        "the same, with one rank a row short", partial(_all_gather, last_rows=ROWS - 1)
    ),
    "reduce_scatter": Collective("`reduce_scatter`", _reduce_scatter),
    "sum": Collective("`all_reduce`, sum", _sum),
    "maximum": Collective("`all_reduce`, max, forward only", _maximum),
    "all_to_all": Collective("`all_to_all`", _all_to_all),
    "all_to_all_uneven": Collective(
        "the same, with new sizes in each step", _all_to_all_with_new_sizes
    ),
    "shift": Collective("`shift`", _shift),
}
