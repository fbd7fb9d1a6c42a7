"""The migration guide's table for ``torch.distributed`` and its two warnings are true."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
import torch.distributed.nn.functional
from torch import Tensor
from torch.profiler import ProfilerActivity, profile
from torch.testing import assert_close
from torch.utils.checkpoint import (
    CheckpointPolicy,
    checkpoint,
    create_selective_checkpoint_contexts,
)

from collectives import functional

dist_nn: Any = torch.distributed.nn.functional
Function = Callable[[Tensor], Tensor]


def check_in_place_calls(x: Tensor, rank: int) -> None:
    out = x.clone()
    dist.all_reduce(out, dist.ReduceOp.MAX)
    assert_close(functional.all_reduce(x, "max"), out)

    out = x.clone()
    dist.all_reduce(out, async_op=True).wait()
    assert_close(functional.all_reduce(x, async_op=True).wait(), out)

    out = x.new_empty(8, 3)
    dist.all_gather_into_tensor(out, x)
    assert_close(functional.all_gather(x), out)

    parts = [torch.empty_like(x) for _ in range(2)]
    dist.all_gather(parts, x)
    assert_close(functional.all_gather(x[None]).unbind(), parts)

    out = x.new_empty(2, 3)
    dist.reduce_scatter_tensor(out, x)
    assert_close(functional.reduce_scatter(x), out)

    sent, received = [[1, 3], [2, 2]][rank], [[1, 2], [3, 2]][rank]
    out = x.new_empty(sum(received), 3)
    dist.all_to_all_single(out, x, received, sent)
    assert_close(functional.all_to_all(x, sizes=sent, cat_sizes=received), out)

    out = x.clone()
    dist.broadcast(out, 1)
    assert_close(functional.broadcast(x, 1), out)


def check_differentiable_calls(x: Tensor, rank: int) -> None:
    def run(function: Function) -> tuple[Tensor, Tensor | None]:
        leaf = x.clone().requires_grad_()
        result = function(leaf)
        torch.autograd.backward((result * (rank + 1)).sin().sum())
        return result, leaf.grad

    sent, received = [[1, 3], [2, 2]][rank], [[1, 2], [3, 2]][rank]
    pairs: list[tuple[Function, Function]] = [
        (dist_nn.all_reduce, functional.all_reduce),
        (lambda x: torch.stack(dist_nn.all_gather(x)), lambda x: functional.all_gather(x[None])),
        (
            lambda x: dist_nn.reduce_scatter(x.new_empty(2, 3), list(x.chunk(2))),
            functional.reduce_scatter,
        ),
        (
            lambda x: dist_nn.all_to_all_single(x.new_empty(sum(received), 3), x, received, sent),
            lambda x: functional.all_to_all(x, sizes=sent, cat_sizes=received),
        ),
    ]
    for theirs, ours in pairs:
        assert_close(run(ours), run(theirs))

    result, gradient = run(lambda x: functional.broadcast(x, 1))
    expected, expected_gradient = run(lambda x: dist_nn.broadcast(x, 1))
    assert_close(result, expected)
    assert_close(gradient, expected_gradient if rank == 1 else None)  # torch has zeros for None.


def check_renaming_reduces_nothing(x: Tensor) -> None:
    before = x.clone()
    functional.all_reduce(x)
    functional.all_reduce(x, async_op=True).wait()
    assert torch.equal(x, before)


def check_selective_checkpoint_repeats_the_traffic(x: Tensor) -> None:
    def save_collectives(_: object, operator: Any, *_args: object, **_kwargs: object) -> Any:
        if operator.namespace in ("_c10d_functional", "collectives"):
            return CheckpointPolicy.MUST_SAVE
        return CheckpointPolicy.PREFER_RECOMPUTE

    def count(reduce: Function, event: str, *, checkpointed: bool) -> int:
        """Return how often an event occurs in the backward pass."""

        def layer(x: Tensor) -> Tensor:
            return (x * reduce(x.detach())).sin()

        leaf = x.clone().requires_grad_()
        contexts = partial(create_selective_checkpoint_contexts, save_collectives)
        if checkpointed:
            y = checkpoint(layer, leaf, use_reentrant=False, context_fn=contexts)
        else:
            y = layer(leaf)
        with profile(activities=[ProfilerActivity.CPU]) as profiler:
            y.sum().backward()
        return sum(found.name.startswith(event) for found in profiler.events())

    def theirs(x: Tensor) -> Tensor:
        group: Any = dist.group.WORLD
        result: Tensor = funcol.all_reduce(x, "sum", group)
        return result

    assert count(theirs, "c10d::allreduce", checkpointed=True) == 0
    assert count(functional.all_reduce, "collectives::all_reduce", checkpointed=False) == 0
    assert count(functional.all_reduce, "collectives::all_reduce", checkpointed=True) == 1


@pytest.mark.ranks(2, timeout=100)
def test_guide_for_torch_distributed(rank: int) -> None:
    x = torch.randn(4, 3, generator=torch.Generator().manual_seed(rank))
    check_renaming_reduces_nothing(x)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Recent releases of torch deprecate some of its calls.
        check_in_place_calls(x, rank)
        check_differentiable_calls(x, rank)
        check_selective_checkpoint_repeats_the_traffic(x)
