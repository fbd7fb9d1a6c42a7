"""Follows the hints in our most common errors, and compares the result with a single process.

A hint that only gets rid of the error isn't good enough, because the error may be the only thing
that keeps a user from getting a wrong result. So each row of ``HINTS`` has a program with a
mistake, the words of the hint that it gets, and the program after following those words literally.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import cast

import pytest
import torch
from torch import Tensor

from collectives import Adapter, Exchange, Mesh, Ring, Schedule, functional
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

HINTS["send_only_to_the_left"] = Hint(
    mistake=lambda ring, x: ring.exchange(to_left=x),  # type: ignore[call-overload]
    words="shift(x, -1) to send to the left",
    fixed=lambda ring, x: ring.shift(x, -1),
    single_process=lambda batches: [*batches[1:], batches[0]],
    batch_sizes=EVEN,
)


def adapter_of(ring: Exchange) -> Adapter:
    return cast("Adapter", ring._endpoint.settings.adapter)


def square_grid(ring: Exchange) -> Exchange:
    return Exchange(Mesh((2, 2), axes=("y", "x")), adapter_of(ring))


def gather_x_then_y(ring: Exchange, x: Tensor) -> Tensor:
    grid = square_grid(ring)
    return grid.all_gather(grid.all_gather(x, axis="x"), axis="y")


HINTS["gather_over_two_axes"] = Hint(
    mistake=lambda ring, x: square_grid(ring).all_gather(x, axis=("y", "x")),  # type: ignore[call-overload]
    words="one call per axis. Start with the axis that comes last in the mesh",
    fixed=gather_x_then_y,
    single_process=lambda batches: [torch.cat(batches)] * 4,
    batch_sizes=(3, 1, 2, 2),
)

HINTS["reduce_scatter_over_two_axes"] = Hint(
    mistake=lambda ring, x: square_grid(ring).reduce_scatter(x, axis=("y", "x")),  # type: ignore[call-overload]
    words="If you mean all of the mesh's axes, omit axis=",
    fixed=lambda ring, x: square_grid(ring).reduce_scatter(x),
    single_process=lambda batches: torch.stack(batches).sum(0).tensor_split(4),
    batch_sizes=(6, 6, 6, 6),
)


def gossip_every_fourth_step(ring: Exchange, x: Tensor, *, counts_calls: bool) -> Tensor:
    exchange = Exchange(Schedule.one_peer_exponential, adapter_of(ring))
    weights = x.detach().clone()
    for earlier_calls, _training_step in enumerate(range(0, 8, 4)):
        exchange.gossip_([weights], step=earlier_calls if counts_calls else None)
    return weights


HINTS["gossip_on_a_schedule"] = Hint(
    mistake=lambda ring, x: gossip_every_fourth_step(ring, x, counts_calls=False),
    words="Pass the number of earlier gossip_ calls",
    fixed=lambda ring, x: gossip_every_fourth_step(ring, x, counts_calls=True),
    single_process=lambda batches: [torch.stack(batches).mean(0).detach()] * 4,
    batch_sizes=(2, 2, 2, 2),
)


def mix_with_learned_weights(ring: Exchange, x: Tensor) -> Tensor:
    own, left, right = x[0, :3].unbind()
    from_left, from_right = ring.neighbor_all_gather(x)
    return own * x + left * from_left + right * from_right


HINTS["learned_mixing_weights"] = Hint(
    mistake=lambda ring, x: ring.neighbor_all_reduce(x, weights=x[0, :3]),
    words="weighted sum of this rank's tensor and the results of neighbor_all_gather",
    fixed=mix_with_learned_weights,
    single_process=lambda batches: [
        x[0, 0] * x + x[0, 1] * batches[rank - 1] + x[0, 2] * batches[(rank + 1) % 3]
        for rank, x in enumerate(batches)
    ],
    batch_sizes=EVEN,
)

HINTS["gather_from_a_rank_with_no_samples"] = Hint(
    mistake=lambda ring, x: ring.all_gather(None if ring.rank == 1 else x),
    words="tensors with size 0 along dim, e.g. x[:0]",
    fixed=lambda ring, x: ring.all_gather(x[:0] if ring.rank == 1 else x),
    single_process=lambda batches: [torch.cat([batches[0], batches[1][:0], batches[2]])] * 3,
)

HINTS["gather_one_record_per_sample"] = Hint(
    mistake=lambda ring, x: ring.all_gather([{"features": sample} for sample in x]),
    words="stack each field into a single tensor",
    fixed=lambda ring, x: ring.all_gather({"features": torch.stack(list(x))})["features"],
    single_process=lambda batches: [torch.cat(batches)] * 3,
)

HINTS["scatter_a_scalar"] = Hint(
    mistake=lambda ring, x: ring.scatter(x.sum(), 0),
    words="To copy a tensor to all ranks instead of splitting it, use broadcast",
    fixed=lambda ring, x: ring.broadcast(x.sum(), 0),
    single_process=lambda batches: [batches[0].sum()] * 3,
)


def maximum_with_same_loss(_ring: Exchange, x: Tensor) -> Tensor:
    maximum = functional.all_gather(x[None], same_loss=True).amax(0)
    return functional.sum_gradient(maximum)  # This test gives each rank a different loss.


HINTS["maximum_with_same_loss"] = Hint(
    mistake=lambda _, x: functional.all_reduce(x, "max", same_loss=True),
    words="all_gather(x[None], group=group, same_loss=True).amax(0)",
    fixed=maximum_with_same_loss,
    single_process=lambda batches: [torch.stack(batches).amax(0)] * 3,
    batch_sizes=EVEN,
)


# ---- losses and data -----------------------------------------------------------------------------


# (nn rows)


# ---- training ------------------------------------------------------------------------------------


# (training rows)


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
