"""Follows the hints in our most common errors, and compares the result with a single process.

A hint that only gets rid of the error isn't good enough, because the error may be the only thing
that keeps a user from getting a wrong result. So each row of ``HINTS`` has a program with a
mistake, the words of the hint that it gets, and the program after following those words literally.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import pytest
import torch
from torch import Tensor, nn

from collectives import Adapter, Exchange, Ring, distributed_sampler, rank_local
from collectives.testing import simulate

UNEVEN = (3, 1, 2)
EVEN = (2, 2, 2)
FEATURES = 4

Program = Callable[[Exchange, Tensor], Tensor]


@dataclass(frozen=True)
class Hint:
    """A mistake and its fix. Both programs take a ring and this rank's batch, and return a tensor.

    Args:
        mistake: A program that raises an error or a warning, in the forward or backward pass.
        words: The part of the message that says what to do.
        fixed: The program after doing exactly that.
        single_process: What the user meant, in plain PyTorch. It takes every rank's batch and
            returns every rank's result.
        batch_sizes: The number of samples on each rank.
    """

    mistake: Callable[[Exchange, Tensor], object]
    words: str
    fixed: Program
    single_process: Callable[[list[Tensor]], Sequence[Tensor]]
    batch_sizes: tuple[int, ...] = UNEVEN


HINTS: dict[str, Hint] = {}


# ---- mismatched calls and the engine -------------------------------------------------------------


# (engine rows)


# ---- operations and topologies -------------------------------------------------------------------


HINTS["directions_are_positional"] = Hint(
    mistake=lambda ring, x: ring.exchange(x, 2 * x),  # type: ignore[call-overload]
    words="exchange(to_left=a, to_right=b)",
    fixed=lambda ring, x: ring.exchange(to_left=x, to_right=2 * x).from_left,
    single_process=lambda batches: [2 * batches[rank - 1] for rank in range(3)],
    batch_sizes=EVEN,
)

# (operations rows)


# ---- losses and data -----------------------------------------------------------------------------


# (nn rows)


# ---- training ------------------------------------------------------------------------------------


def make_stage(rank: int) -> nn.Module:
    """Return a layer that multiplies its input by ``rank + 2``."""
    stage = nn.Linear(FEATURES, FEATURES, bias=False, dtype=torch.float64)
    stage.weight = nn.Parameter((rank + 2) * torch.eye(FEATURES, dtype=torch.float64))
    return stage


def pipeline_errors(ring: Exchange, x: Tensor) -> Tensor:
    """Run three stages. The first reads inputs from its loader, and the last reads targets."""
    stage = make_stage(ring.rank)
    rank_local(stage, ring, "weight", samples="same")
    dataset = ring.all_gather(x)
    sampler = distributed_sampler(range(len(dataset)), ring, replicate="ring", shuffle=False)
    batch = dataset[list(sampler)]
    y = batch
    for source in range(ring.size):
        y = ring.broadcast(stage(y), source)
    return ring.broadcast(y - batch.sin(), ring.size - 1)


HINTS["pipeline_stages_need_the_same_samples"] = Hint(
    mistake=lambda ring, _: rank_local(make_stage(ring.rank), ring, "weight"),
    words='"same" if they work on the same batch, e.g. pipeline stages or tensor parallelism. Give'
    " each DataLoader a collectives.distributed_sampler",
    fixed=pipeline_errors,
    single_process=lambda batches: [24 * torch.cat(batches) - torch.cat(batches).sin()] * 3,
)


def last_stage_gradient(ring: Exchange, x: Tensor, *, sum_losses: bool) -> Tensor:
    """Return the last stage's weight gradient, when that's the only rank with a loss."""
    stage = make_stage(ring.rank)
    rank_local(stage, ring, "weight", samples="own")
    last = ring.size - 1
    own_loss = stage(x.detach()).sum() if ring.rank == last else x.new_zeros(())
    ring.join(ring.all_reduce(own_loss) if sum_losses else own_loss).backward()
    (weight,) = stage.parameters()
    return ring.broadcast(torch.zeros_like(weight) if weight.grad is None else weight.grad, last)


HINTS["placeholder_loss"] = Hint(
    mistake=lambda ring, x: last_stage_gradient(ring, x, sum_losses=False),
    words="exchange.all_reduce(own_loss) on all ranks, with own_loss set to a zero tensor",
    fixed=lambda ring, x: last_stage_gradient(ring, x, sum_losses=True),
    single_process=lambda batches: [batches[-1].detach().sum(0).expand(FEATURES, -1)] * 3,
)


def run_meta_expert(ring: Exchange, x: Tensor, *, materialize: bool) -> Tensor:
    """Run a shared layer that already has its weights, then an expert built on the meta device."""
    expert = make_stage(ring.rank).to("meta")
    model = nn.Sequential(make_stage(0), expert)
    if materialize:
        expert.to_empty(device="cpu")
        expert.load_state_dict(make_stage(ring.rank).state_dict())
    rank_local(model, ring, "1", samples="split")
    y: Tensor = model(x)
    return y


HINTS["rank_local_module_on_the_meta_device"] = Hint(
    mistake=lambda ring, x: run_meta_expert(ring, x, materialize=False),
    words="call to_empty() on that module only, then initialize or load its weights",
    fixed=lambda ring, x: run_meta_expert(ring, x, materialize=True),
    single_process=lambda batches: [2 * (rank + 2) * x for rank, x in enumerate(batches)],
)


# ---- sharded tensors -----------------------------------------------------------------------------


# (parallel rows)


# ---- calls ported from other libraries -----------------------------------------------------------


# (porting rows)


# ---- the test ------------------------------------------------------------------------------------


def make_batches(sizes: Sequence[int]) -> list[Tensor]:
    generator = torch.Generator().manual_seed(0)
    samples = torch.randn(sum(sizes), FEATURES, generator=generator, dtype=torch.float64)
    return [batch.clone().requires_grad_() for batch in samples.split(list(sizes))]


def loss_of(result: Tensor, rank: int) -> Tensor:
    """Weight every element and rank differently, so that a misplaced gradient can't cancel out."""
    weights = torch.arange(result.numel(), dtype=torch.float64).reshape(result.shape) + rank + 1
    return (weights.sqrt() * result).sum()


def run_step(
    adapter: Adapter, program: Callable[[Exchange, Tensor], object], sizes: Sequence[int]
) -> tuple[object, Tensor | None]:
    ring = Exchange(Ring, adapter)
    x = make_batches(sizes)[ring.rank]
    result = program(ring, x)
    if isinstance(result, Tensor) and result.is_floating_point():
        loss = ring.join(loss_of(result, ring.rank))
        if loss.requires_grad:
            loss.backward()
    return result, x.grad


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", HINTS)
def test_following_the_hint_matches_a_single_process(name: str) -> None:
    hint = HINTS[name]
    world_size = len(hint.batch_sizes)
    with pytest.raises(Exception, match=re.escape(hint.words)):
        simulate(world_size, run_step, hint.mistake, hint.batch_sizes)

    results, grads = zip(*simulate(world_size, run_step, hint.fixed, hint.batch_sizes), strict=True)

    batches = make_batches(hint.batch_sizes)
    expected = hint.single_process(batches)
    total_loss = sum(loss_of(result, rank) for rank, result in enumerate(expected))
    if isinstance(total_loss, Tensor) and total_loss.requires_grad:
        total_loss.backward()
    torch.testing.assert_close(list(results), list(expected))
    torch.testing.assert_close(list(grads), [x.grad for x in batches])
