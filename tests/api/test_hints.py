"""Follows the hints in our most common errors, and compares the result with a single process.

A hint that only gets rid of the error isn't good enough, because the error may be the only thing
that keeps a user from getting a wrong result. So each row of ``HINTS`` has a program with a
mistake, the words of the hint that it gets, and the program after following those words literally.
The words can be in the message itself or in the section of the docs that it points to.
"""

from __future__ import annotations

import re
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, cast

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler, random_split

from collectives import (
    Adapter,
    Exchange,
    Graph,
    Mesh,
    Ring,
    Schedule,
    distributed_sampler,
    even_steps,
    functional,
    gather_samples,
    rank_local,
)
from collectives.errors import CollectivesError
from collectives.nn import ClipLoss, global_mean, gradient_cache
from collectives.parallel import from_local, local_map, to_local
from collectives.testing import simulate
from tests.support.docs import advice_for

UNEVEN = (3, 1, 2)
EVEN = (2, 2, 2)
FEATURES = 4

Program = Callable[[Exchange, Tensor], Tensor]


@dataclass(frozen=True)
class Hint:
    """A mistake and its fix. Both programs take a ring and this rank's batch, and return a tensor.

    Args:
        mistake: A program that raises an error or a warning, in the forward or backward pass.
        words: The part of the message or its section that says what to do.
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


def info_nce(queries: Tensor, keys: Tensor, offset: int) -> Tensor:
    targets = offset + torch.arange(len(queries))
    return cross_entropy(queries.sin() @ keys.T, targets, reduction="none")


def uneven_info_nce(ring: Exchange, x: Tensor) -> Tensor:
    sizes = ring.all_gather(torch.tensor(len(x)))
    offset = int(sizes[: ring.rank].sum())
    return global_mean(info_nce(x, ring.all_gather(x), offset), ring)


def global_info_nce(batches: list[Tensor]) -> list[Tensor]:
    return [info_nce(torch.cat(batches), torch.cat(batches), 0).mean()] * 3


UNEVEN_SIZES = (
    "also replace any offset like rank * len(x) with the sum of the earlier ranks' sizes, and a"
    " loss's mean over local samples with collectives.nn.global_mean"
)

HINTS["stacked_gather_of_uneven_batches"] = Hint(
    mistake=lambda ring, x: info_nce(
        x, ring.all_gather(x[None]).flatten(0, 1), ring.rank * len(x)
    ).mean(),
    words=UNEVEN_SIZES,
    fixed=uneven_info_nce,
    single_process=global_info_nce,
)

HINTS["same_shapes_with_uneven_batches"] = Hint(
    mistake=lambda ring, x: info_nce(
        x, ring.all_gather(x, shapes="same"), ring.rank * len(x)
    ).mean(),
    words="Remove any shapes='same'",
    fixed=uneven_info_nce,
    single_process=global_info_nce,
)

HINTS["shift_of_uneven_batches"] = Hint(
    mistake=lambda ring, x: ring.shift(x).square().mean(0),
    words="Pass shapes='discover' to shift on all ranks. With uneven sizes, your loss may also",
    fixed=lambda ring, x: global_mean(ring.shift(x, shapes="discover").square(), ring),
    single_process=lambda batches: [torch.cat(batches).square().mean(0)] * 3,
)

HINTS["mean_of_uneven_batches"] = Hint(
    mistake=lambda ring, x: ring.all_reduce(x, "mean").mean(0),
    words="use collectives.nn.global_mean, with the same Exchange",
    fixed=lambda ring, x: global_mean(x, ring),
    single_process=lambda batches: [torch.cat(batches).mean(0)] * 3,
)


def token_losses(x: Tensor) -> Tensor:
    """Return a ``(batch, tokens)`` tensor whose length depends on the batch."""
    return x[:, : len(x)].square()


def mean_over_tokens(ring: Exchange, x: Tensor) -> Tensor:
    losses = token_losses(x)
    return global_mean(losses, ring, mask=torch.ones_like(losses, dtype=torch.bool))


HINTS["mean_of_tokens_with_different_lengths"] = Hint(
    mistake=lambda ring, x: global_mean(token_losses(x), ring),
    words="For token losses, pass it a (batch, tokens) mask",
    fixed=mean_over_tokens,
    single_process=lambda batches: (
        [torch.cat([token_losses(x).flatten() for x in batches]).mean()] * 3
    ),
)


def mean_of_optional_metric(ring: Exchange, x: Tensor) -> Tensor:
    total, count = ring.all_reduce((x.sum(), x.numel()))
    return total / count


HINTS["metric_that_one_rank_is_missing"] = Hint(
    mistake=lambda ring, x: ring.all_reduce({"metric": x.mean()} if len(x) else {}, "mean"),
    words="reduce a sum and a count instead, and divide the sum by the count",
    fixed=mean_of_optional_metric,
    single_process=lambda batches: [torch.cat(batches).mean()] * 3,
    batch_sizes=(3, 0, 2),
)


def evaluate_all_batches(ring: Exchange, x: Tensor) -> Tensor:
    batches = even_steps(x.split(1), ring, mode="max_size")
    return torch.cat([ring.all_gather(x[:0] if batch is None else batch) for batch in batches])


HINTS["fewer_evaluation_batches"] = Hint(
    mistake=lambda ring, x: [ring.all_gather(batch) for batch in x.split(1)],
    words="for evaluation, pass mode='max_size' and treat None as an empty batch",
    fixed=evaluate_all_batches,
    single_process=lambda batches: (
        [torch.cat([x[step : step + 1] for step in range(3) for x in batches])] * 3
    ),
)


def shift_along_line(ring: Exchange, x: Tensor, line: Ring | Mesh) -> Tensor:
    return Exchange(line, ring._adapter).shift(x)


HINTS["topology_of_another_size"] = Hint(
    mistake=lambda ring, x: shift_along_line(ring, x, Ring(4, periodic=False)),
    words="omit the ring's size, as in Ring(), and keep its other options",
    fixed=lambda ring, x: shift_along_line(ring, x, Ring(periodic=False)),
    single_process=lambda batches: [torch.zeros_like(batches[0]), batches[0], batches[1]],
    batch_sizes=EVEN,
)

HINTS["graph_of_another_size"] = Hint(
    mistake=lambda ring, x: Exchange(Graph.complete(4), ring._adapter).neighbor_all_reduce(x),
    words="pass Exchange a function that builds this topology for a given size",
    fixed=lambda ring, x: Exchange(Graph.complete, ring._adapter).neighbor_all_reduce(x),
    single_process=lambda batches: [torch.stack(list(batches)).mean(0)] * 3,
    batch_sizes=EVEN,
)

HINTS["mesh_of_another_size"] = Hint(
    mistake=lambda ring, x: shift_along_line(ring, x, Mesh((4,), periodic=True)),
    words="To fit any group, replace an axis's size with -1",
    fixed=lambda ring, x: shift_along_line(ring, x, Mesh((-1,), periodic=True)),
    single_process=lambda batches: [batches[rank - 1] for rank in range(3)],
    batch_sizes=EVEN,
)

HINTS["each_rank_lists_only_its_pair"] = Hint(
    mistake=lambda ring, x: ring.permute(x, [(ring.rank, (ring.rank + 1) % 3)]),
    words="make one permute call that lists every rank's (src, dst) pair",
    fixed=lambda ring, x: ring.permute(x, [(0, 1), (1, 2), (2, 0)]),
    single_process=lambda batches: [batches[rank - 1] for rank in range(3)],
    batch_sizes=EVEN,
)

HINTS["integer_placeholder"] = Hint(
    mistake=lambda ring, x: ring.all_reduce(x.sum() if len(x) else torch.tensor(0)),
    words="Use the real data's dtype on all ranks, even for a placeholder",
    fixed=lambda ring, x: ring.all_reduce(x.sum() if len(x) else torch.tensor(0, dtype=x.dtype)),
    single_process=lambda batches: [batches[0].sum() + batches[1].sum()] * 3,
    batch_sizes=(3, 2, 0),
)


def backward_on_first_rank(ring: Exchange, x: Tensor) -> None:
    loss = ring.all_gather(x).square().sum()
    if ring.rank == 0:
        loss.backward()


def loss_on_first_rank(ring: Exchange, x: Tensor) -> Tensor:
    loss = ring.all_gather(x).square().sum()
    return loss if ring.rank == 0 else 0 * loss


HINTS["backward_on_one_rank"] = Hint(
    mistake=backward_on_first_rank,
    words="If a rank's loss is finite but shouldn't count, multiply it by 0",
    fixed=loss_on_first_rank,
    single_process=lambda batches: [torch.cat(batches).square().sum(), *torch.zeros(2).double()],
)


def keep_result_for_later(ring: Exchange, x: Tensor, *, joins_result: bool) -> Tensor:
    """Train a discriminator on detached fakes, and return them for the generator's loss."""
    fake = ring.join(ring.all_gather(2 * x)) if joins_result else ring.all_gather(ring.join(2 * x))
    discriminator = torch.ones(FEATURES, dtype=x.dtype, requires_grad=True)
    ring.join((fake.detach() @ discriminator).sum()).backward()
    return fake


HINTS["result_kept_for_a_later_backward_pass"] = Hint(
    mistake=lambda ring, x: keep_result_for_later(ring, x, joins_result=False),
    words="In a GAN, call join() on the generated tensor before detaching it",
    fixed=lambda ring, x: keep_result_for_later(ring, x, joins_result=True),
    single_process=lambda batches: [2 * torch.cat(batches)] * 3,
)


def two_losses(ring: Exchange, x: Tensor, *, adds: bool) -> Tensor:
    rows = ring.all_gather(x)
    first, second = rows.sum(), rows.square().sum()
    if adds:
        return first + second
    ring.join(first).backward()
    return second


HINTS["two_losses_that_share_a_gather"] = Hint(
    mistake=partial(two_losses, adds=False),
    words="add them and call backward() once",
    fixed=partial(two_losses, adds=True),
    single_process=lambda batches: [sum((x + x.square()).sum() for x in batches)] * 3,  # type: ignore[list-item]
)


def step_with_a_queue(ring: Exchange, x: Tensor, *, detaches: bool) -> Tensor:
    queue = ring.all_gather(x.detach().requires_grad_())
    ring.join(queue.sum()).backward()
    return x @ (queue.detach() if detaches else queue).T


HINTS["queue_that_is_not_detached"] = Hint(
    mistake=partial(step_with_a_queue, detaches=False),
    words="e.g. in a queue, detach it",
    fixed=partial(step_with_a_queue, detaches=True),
    single_process=lambda batches: [x @ torch.cat(batches).detach().T for x in batches],
)


def sum_gradient_with_a_frozen_rank(ring: Exchange, x: Tensor, *, requires_grad: bool) -> Tensor:
    if ring.rank == 1:
        x = x.detach().requires_grad_(requires_grad)
    return functional.sum_gradient(x)


def sum_gradients_except_on_rank_1(batches: list[Tensor]) -> list[Tensor]:
    """Keep each rank's values, but send every rank's gradient to ranks 0 and 2."""
    trainable = batches[0] + batches[2]
    return [x.detach() + (trainable - trainable.detach()) for x in batches]


HINTS["sum_gradient_of_an_input_that_one_rank_froze"] = Hint(
    mistake=partial(sum_gradient_with_a_frozen_rank, requires_grad=False),
    words="On every rank, the call's input must require grad",
    fixed=partial(sum_gradient_with_a_frozen_rank, requires_grad=True),
    single_process=sum_gradients_except_on_rank_1,
    batch_sizes=EVEN,
)


def gather_with_grad_mode(ring: Exchange, x: Tensor, *, enabled: bool) -> Tensor:
    with torch.set_grad_enabled(enabled):
        return ring.all_gather(x)


HINTS["no_grad_on_one_rank"] = Hint(
    mistake=lambda ring, x: gather_with_grad_mode(ring, x, enabled=ring.rank > 0),
    words="Make this call with grad mode enabled on all ranks",
    fixed=lambda ring, x: gather_with_grad_mode(ring, x, enabled=True),
    single_process=lambda batches: [torch.cat(batches)] * 3,
)

HINTS["sparse_sum"] = Hint(
    mistake=lambda ring, x: ring.all_reduce(x.to_sparse()),
    words="Unless you need it updated in place, pass x.to_dense()",
    fixed=lambda ring, x: ring.all_reduce(x.to_sparse().to_dense()),
    single_process=lambda batches: [torch.stack(batches).sum(0)] * 3,
    batch_sizes=EVEN,
)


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


def square_grid(ring: Exchange) -> Exchange:
    return Exchange(Mesh((2, 2), axes=("y", "x")), ring._adapter)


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
    exchange = Exchange(Schedule.one_peer_exponential, ring._adapter)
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


HINTS["reduce_scatter_a_scalar"] = Hint(
    mistake=lambda ring, x: ring.reduce_scatter(x.sum()),
    words="To get the result on all ranks, use all_reduce",
    fixed=lambda ring, x: ring.all_reduce(x.sum()),
    single_process=lambda batches: [torch.cat(batches).sum()] * 3,
)

CYCLE = [(0, 1), (1, 2), (2, 0)]

HINTS["shift_on_a_graph"] = Hint(
    mistake=lambda ring, x: Exchange(Graph(3, CYCLE), ring._adapter).shift(x),
    words="To send to specific ranks, use permute",
    fixed=lambda ring, x: Exchange(Graph(3, CYCLE), ring._adapter).permute(x, CYCLE),
    single_process=lambda batches: [batches[rank - 1] for rank in range(3)],
    batch_sizes=EVEN,
)

HINTS["average_of_integers"] = Hint(
    mistake=lambda ring, x: ring.neighbor_all_reduce(torch.tensor(len(x))),
    words="To average it, pass x.float()",
    fixed=lambda ring, x: ring.neighbor_all_reduce(torch.tensor(len(x)).float()),
    single_process=lambda _: [torch.tensor(UNEVEN).float().mean()] * 3,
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


LABELS = torch.tensor([2, -100, 0, -100, 1, 3])
CLASS_WEIGHTS = torch.tensor([1.0, 2.0, 4.0, 8.0], dtype=torch.float64)


def local_labels(ring: Exchange) -> Tensor:
    return torch.split(LABELS, list(UNEVEN))[ring.rank]


def masked_cross_entropy(ring: Exchange, x: Tensor) -> Tensor:
    labels = local_labels(ring)
    return global_mean(cross_entropy(x, labels, reduction="none"), ring, mask=labels != -100)


HINTS["mean_of_a_loss_that_ignores_labels"] = Hint(
    mistake=lambda ring, x: global_mean(cross_entropy(x, local_labels(ring)), ring),
    words="use reduction='none' and pass mask=labels != ignore_index",
    fixed=masked_cross_entropy,
    single_process=lambda batches: [cross_entropy(torch.cat(batches), LABELS)] * 3,
)


def weighted_cross_entropy(ring: Exchange, x: Tensor) -> Tensor:
    labels = local_labels(ring)
    mask = labels != -100
    losses = cross_entropy(x, labels, CLASS_WEIGHTS, reduction="none")
    sample_weights = CLASS_WEIGHTS[labels * mask]
    return global_mean(losses, ring, mask=mask) / global_mean(sample_weights, ring, mask=mask)


HINTS["mean_of_a_loss_with_class_weights"] = Hint(
    mistake=lambda ring, x: global_mean(cross_entropy(x, local_labels(ring), CLASS_WEIGHTS), ring),
    words="divide the result by the global_mean of weight[labels * mask], using the same mask",
    fixed=weighted_cross_entropy,
    single_process=lambda batches: [cross_entropy(torch.cat(batches), LABELS, CLASS_WEIGHTS)] * 3,
)


def test_message_for_class_weights_leaves_the_mask_to_the_docs() -> None:
    """On its own, ``mask=`` would divide by the number of samples instead of their weight."""
    assert "mask" not in message_for("mean_of_a_loss_with_class_weights")


def new_batch_norm() -> nn.Module:
    return nn.BatchNorm1d(FEATURES, dtype=torch.float64)


def encoder_with_batch_norm() -> nn.Module:
    return nn.Sequential(nn.Tanh(), new_batch_norm())


HINTS["gradient_cache_with_a_new_batch_norm"] = Hint(
    mistake=lambda _, x: gradient_cache(encoder_with_batch_norm(), x, chunk_size=2),
    words="If it's the encoder's last layer, apply it to the output of gradient_cache",
    fixed=lambda _, x: new_batch_norm()(gradient_cache(nn.Tanh(), x, chunk_size=2)),
    single_process=lambda batches: [encoder_with_batch_norm()(x) for x in batches],
    batch_sizes=(5, 3, 4),
)


def running_sum_over_time(x: Tensor) -> Tensor:
    """An encoder that expects the shape ``(time, batch)``."""
    return x.cumsum(0).T


HINTS["gradient_cache_with_a_time_first_input"] = Hint(
    mistake=lambda _, x: gradient_cache(
        lambda steps, scale: running_sum_over_time(steps) * scale, x.T, x[:, :1], chunk_size=2
    ),
    words="transpose it for the call and transpose it back inside the encoder",
    fixed=lambda _, x: gradient_cache(
        lambda steps, scale: running_sum_over_time(steps.T) * scale, x, x[:, :1], chunk_size=2
    ),
    single_process=lambda batches: [running_sum_over_time(x.T) * x[:, :1] for x in batches],
)


def mean_clip_loss(ring: Exchange, x: Tensor, labels: Tensor | None = None) -> Tensor:
    loss: Tensor = ClipLoss(ring, symmetric=False)(x, x.cos(), 2.0, labels=labels)
    return ring.all_reduce(loss) / ring.size


def single_process_clip_loss(batches: list[Tensor], labels: Tensor) -> list[Tensor]:
    x = torch.cat(batches)
    positives = (labels[:, None] == labels).double()
    return [cross_entropy(2.0 * x @ x.cos().T, positives / positives.sum(1, keepdim=True))] * 3


HINTS["contrastive_loss_of_gathered_texts"] = Hint(
    mistake=lambda ring, x: ClipLoss(ring, symmetric=False)(x, ring.all_gather(x.cos()), 2.0),
    words="Pass only this rank's pairs, since the loss gathers them for you",
    fixed=mean_clip_loss,
    single_process=lambda batches: single_process_clip_loss(batches, torch.arange(6)),
)


def validate_on_first_rank(ring: Exchange, x: Tensor) -> None:
    validation_set = ring.all_gather(x).detach()
    if ring.rank == 0:
        mean_clip_loss(ring, validation_set)


HINTS["contrastive_validation_on_one_rank"] = Hint(
    mistake=validate_on_first_rank,
    words="Make this call on all ranks, each with its own data",
    fixed=mean_clip_loss,
    single_process=lambda batches: single_process_clip_loss(batches, torch.arange(6)),
)

PAIR_LABELS = torch.tensor([0, 1, 0, 100, 200, 201])  # Only rank 0's pairs have real labels.

HINTS["contrastive_loss_with_labels_on_one_rank"] = Hint(
    mistake=lambda ring, x: mean_clip_loss(ring, x, PAIR_LABELS[:3] if ring.rank == 0 else None),
    words="Give each unlabeled pair a label that no other pair has on any rank",
    fixed=lambda ring, x: mean_clip_loss(ring, x, PAIR_LABELS.split(list(UNEVEN))[ring.rank]),
    single_process=lambda batches: single_process_clip_loss(batches, PAIR_LABELS),
)


def validation_set(seed: int) -> Any:
    dataset: Any = torch.arange(20)
    return random_split(dataset, [13, 7], torch.Generator().manual_seed(seed))[1]


def gather_validation_set(ring: Exchange, seed: int) -> Tensor:
    dataset = validation_set(seed)
    sampler = DistributedSampler[Tensor](dataset, ring.size, ring.rank, shuffle=False)
    loader = DataLoader(dataset, batch_size=2, sampler=sampler)
    samples: Tensor = gather_samples(list(loader), ring, loader=loader)
    return samples


HINTS["validation_split_differs_across_ranks"] = Hint(
    mistake=lambda ring, _: gather_validation_set(ring, seed=ring.rank),
    words="Build the same dataset on all ranks, e.g. by giving random_split the same seed",
    fixed=lambda ring, _: gather_validation_set(ring, seed=0),
    single_process=lambda _: [validation_set(seed=0)[:]] * 3,
)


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
    words='sampler=collectives.distributed_sampler(dataset, self.exchange, replicate="ring")',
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
    words="Call to_empty() on that module only, then initialize or load its weights",
    fixed=lambda ring, x: run_meta_expert(ring, x, materialize=True),
    single_process=lambda batches: [2 * (rank + 2) * x for rank, x in enumerate(batches)],
)


# ---- sharded tensors -----------------------------------------------------------------------------


def on_sharded(function: Callable[[Tensor], Tensor]) -> Program:
    """Apply a function to the batches as one sharded tensor, and return this rank's rows."""

    def program(ring: Exchange, x: Tensor) -> Tensor:
        sharded = from_local(x, ring, {0: "ring"}, reduction="sum")
        return to_local(function(sharded), reduction="sum")

    return program


def on_full(function: Callable[[Tensor], Tensor]) -> Callable[[list[Tensor]], Sequence[Tensor]]:
    """Apply a function to the concatenated batches, and split the result in the same way."""
    return lambda batches: torch.split(function(torch.cat(batches)), [len(x) for x in batches])


def center_with_mapped_sums(x: Tensor) -> Tensor:
    total, count = local_map(lambda rows: (rows.sum(), torch.tensor(rows.numel())), 0, "sum")(x)
    centered: Tensor = x - total / count
    return centered


HINTS["local_map_returns_a_mean"] = Hint(
    mistake=on_sharded(lambda x: x - local_map(torch.mean, 0, 0)(x)),
    words='return its numerator and denominator, both with "sum", and divide them afterward',
    fixed=on_sharded(center_with_mapped_sums),
    single_process=on_full(lambda x: x - x.mean()),
)


def class_weights() -> Tensor:
    """Return a weight with three rows, which local_map could split if it were told to."""
    return torch.arange(3.0 * FEATURES).double().sin().view(3, FEATURES).requires_grad_()


def log_partition(x: Tensor, weight: Tensor) -> Tensor:
    return (x @ weight.T).logsumexp(1)


HINTS["local_map_captures_a_weight"] = Hint(
    mistake=on_sharded(local_map(lambda x: log_partition(x, class_weights()), 0, 0)),
    words="give it a separate entry in in_dims: None",
    fixed=on_sharded(lambda x: local_map(log_partition, (0, None), 0)(x, class_weights())),
    single_process=on_full(lambda x: log_partition(x, class_weights())),
)


def scan_kernel(x: Tensor) -> Tensor:
    """Stand in for a custom kernel that mixes the rows, but not the columns."""
    x.data_ptr()
    return x.cumsum(0)


HINTS["kernel_reads_a_sharded_tensor"] = Hint(
    mistake=on_sharded(scan_kernel),
    words="use local_map along a dimension whose slices the kernel processes independently",
    fixed=on_sharded(local_map(scan_kernel, 1, 1, check=True)),
    single_process=on_full(scan_kernel),
)


def strided_window(x: Tensor, storage_offset: int | None = None) -> Tensor:
    return x.as_strided((FEATURES,), (1,), storage_offset)


HINTS["as_strided_reads_outside_a_view"] = Hint(
    mistake=on_sharded(lambda x: x * strided_window(x[:, 1:])),
    words="If you omitted storage_offset, pass storage_offset=view.storage_offset()",
    fixed=on_sharded(lambda x: x * strided_window(x, int(x[:, 1:].storage_offset()))),
    single_process=on_full(lambda x: x * x.flatten()[1 : 1 + FEATURES]),
)


# ---- calls ported from other libraries -----------------------------------------------------------


def sum_without_using_the_results(ring: Exchange, x: Tensor) -> Tensor:
    totals = [2 * x, x.sin()]
    for total in totals:
        ring.all_reduce(total)
    return torch.stack(totals)


def sum_in_place(ring: Exchange, x: Tensor) -> Tensor:
    totals = [2 * x, x.sin()]
    for total in totals:
        total.copy_(ring.all_reduce(total))  # Assigning to `total` wouldn't update the list.
    return torch.stack(totals)


HINTS["all_reduce_is_not_in_place"] = Hint(
    mistake=sum_without_using_the_results,
    words="into the input. After all_reduce or broadcast, call x.copy_(result)",
    fixed=sum_in_place,
    single_process=lambda batches: (
        [torch.stack([torch.stack([2 * x, x.sin()]) for x in batches]).sum(0)] * 3
    ),
    batch_sizes=EVEN,
)


def one_tensor_per_rank(x: Tensor) -> list[Tensor]:
    return [x, x[:1].sin(), x.cos()]


def send_one_tensor_per_rank(ring: Exchange, x: Tensor) -> Tensor:
    tensors = one_tensor_per_rank(x)
    return ring.all_to_all(torch.cat(tensors), sizes=[len(x) for x in tensors])


HINTS["all_to_all_of_a_list"] = Hint(
    mistake=lambda ring, x: ring.all_to_all(one_tensor_per_rank(x)),
    words="pass torch.cat(tensors) with sizes=[len(x) for x in tensors]",
    fixed=send_one_tensor_per_rank,
    single_process=lambda batches: [
        torch.cat([one_tensor_per_rank(x)[rank] for x in batches]) for rank in range(3)
    ],
)


def sum_of_three_rows(padded: Tensor) -> Tensor:
    return padded.unfold(0, 3, 1).sum(-1)


def line_of(ring: Exchange) -> Exchange:
    return Exchange(Ring(3, periodic=False), ring._adapter)


HINTS["zero_padding_on_a_ring"] = Hint(
    mistake=lambda ring, x: ring.halo_exchange(x, {0: "ring"}),
    words="To pad the ends, use an Exchange whose topology has periodic=False",
    fixed=lambda ring, x: sum_of_three_rows(line_of(ring).halo_exchange(x, {0: "ring"})),
    single_process=on_full(lambda x: sum_of_three_rows(nn.functional.pad(x, (0, 0, 1, 1)))),
)

HINTS["fill_on_a_ring"] = Hint(
    mistake=lambda ring, x: ring.shift(x, -1, fill=-100),
    words="To fill the ends, use a topology with periodic=False",
    fixed=lambda ring, x: line_of(ring).shift(x, -1, fill=-100),
    single_process=lambda batches: [*batches[1:], torch.full_like(batches[0], -100)],
    batch_sizes=EVEN,
)

HINTS["leftover_sync_grads"] = Hint(
    mistake=lambda ring, x: ring.all_gather(x, sync_grads=True).mean(0),  # type: ignore[call-overload]
    words="ours concatenates, so pass x[None] to stack",
    fixed=lambda ring, x: ring.all_gather(x[None]).mean(0),
    single_process=lambda batches: [torch.stack(batches).mean(0)] * 3,
    batch_sizes=EVEN,
)

HINTS["leftover_reduce_op"] = Hint(
    mistake=lambda ring, x: ring.all_reduce(x, reduce_op="mean"),  # type: ignore[call-overload]
    words="Unlike Fabric's all_reduce, ours takes op= and sums by default",
    fixed=lambda ring, x: ring.all_reduce(x, op="mean"),
    single_process=lambda batches: [torch.stack(batches).mean(0)] * 3,
    batch_sizes=EVEN,
)

HINTS["gather_into_a_list"] = Hint(
    mistake=lambda ring, x: ring.all_gather([torch.empty_like(x)] * 3, x),  # type: ignore[call-overload]
    words="use all_gather(x[None]).unbind()",
    fixed=lambda ring, x: torch.cat(ring.all_gather(x[None]).unbind(), dim=1),
    single_process=lambda batches: [torch.cat(batches, dim=1)] * 3,
    batch_sizes=EVEN,
)

HINTS["receive_without_a_template"] = Hint(
    mistake=lambda ring, x: ring.permute(None if ring.rank else x, [(0, 1)]),
    words="pass shapes='discover' on both ranks",
    fixed=lambda ring, x: ring.permute(
        cast("Tensor", None) if ring.rank else x, [(0, 1)], shapes="discover"
    ),
    single_process=lambda batches: [torch.zeros_like(batches[0]), batches[0]],
    batch_sizes=(3, 1),
)


def sum_of_samples(ring: Exchange, x: Tensor, **options: Any) -> Tensor:
    dataset = ring.all_gather(x)
    sampler = distributed_sampler(range(len(dataset)), ring, **options)
    return ring.all_reduce(dataset[list(sampler)].sum(0))


HINTS["sampler_for_plain_ddp"] = Hint(
    mistake=sum_of_samples,
    words="as in plain DDP, pass replicate=()",
    fixed=lambda ring, x: sum_of_samples(ring, x, replicate=()),
    single_process=lambda batches: [torch.cat(batches).sum(0)] * 3,
)

HINTS["axis_instead_of_dim"] = Hint(
    mistake=lambda ring, x: square_grid(ring).all_gather(x.T, axis=1),
    words="To choose a tensor dimension, pass dim=",
    fixed=lambda ring, x: square_grid(ring).all_gather(x.T, dim=1),
    single_process=lambda batches: [torch.cat(batches).T] * 4,
    batch_sizes=(3, 1, 2, 2),
)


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


@cache  # A warning is only issued once for each line.
def message_for(name: str) -> str:
    hint = HINTS[name]
    with pytest.raises((CollectivesError, TypeError, UserWarning)) as caught:
        simulate(len(hint.batch_sizes), run_step, hint.mistake, hint.batch_sizes)
    return str(caught.value)


def count_words(message: str) -> int:
    """Count a message's words, except in the indented lines that list each rank's call."""
    return len(
        re.sub(r"\n +.*rank \d (is in|is waiting|has finished|calls).*", "", message).split()
    )


@pytest.mark.filterwarnings("error")
def test_messages_can_be_read_at_a_glance() -> None:
    lengths = {name: count_words(message_for(name)) for name in HINTS}
    assert {name: length for name, length in lengths.items() if length > 80} == {}
    assert statistics.median(lengths.values()) <= 45


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", HINTS)
def test_following_the_hint_matches_a_single_process(name: str) -> None:
    hint = HINTS[name]
    world_size = len(hint.batch_sizes)
    assert hint.words in advice_for(message_for(name))

    results, grads = zip(*simulate(world_size, run_step, hint.fixed, hint.batch_sizes), strict=True)

    batches = make_batches(hint.batch_sizes)
    expected = hint.single_process(batches)
    total_loss = sum(loss_of(result, rank) for rank, result in enumerate(expected))
    if isinstance(total_loss, Tensor) and total_loss.requires_grad:
        total_loss.backward()
    torch.testing.assert_close(list(results), list(expected))
    torch.testing.assert_close(list(grads), [x.grad for x in batches])
