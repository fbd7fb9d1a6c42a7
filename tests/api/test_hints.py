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
from torch import Tensor

from collectives import Adapter, Exchange, Ring, even_steps
from collectives.nn import global_mean
from collectives.parallel import from_local, local_map, to_local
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


def info_nce(queries: Tensor, keys: Tensor, offset: int) -> Tensor:
    targets = offset + torch.arange(len(queries))
    return torch.nn.functional.cross_entropy(queries.sin() @ keys.T, targets, reduction="none")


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
    words=f"remove it to allow uneven sizes.\nWith uneven sizes, {UNEVEN_SIZES}",
    fixed=uneven_info_nce,
    single_process=global_info_nce,
)

HINTS["shift_of_uneven_batches"] = Hint(
    mistake=lambda ring, x: ring.shift(x).square().mean(0),
    words=f"Pass shapes='discover' to shift on all ranks. With uneven sizes, {UNEVEN_SIZES}",
    fixed=lambda ring, x: global_mean(ring.shift(x, shapes="discover").square(), ring),
    single_process=lambda batches: [torch.cat(batches).square().mean(0)] * 3,
)

HINTS["mean_of_uneven_batches"] = Hint(
    mistake=lambda ring, x: ring.all_reduce(x, "mean").mean(0),
    words="use collectives.nn.global_mean, with the same Exchange",
    fixed=lambda ring, x: global_mean(x, ring),
    single_process=lambda batches: [torch.cat(batches).mean(0)] * 3,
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


def shift_along_line(ring: Exchange, x: Tensor, line: Ring | Callable[[int], Ring]) -> Tensor:
    return Exchange(line, ring._adapter).shift(x)


HINTS["topology_of_another_size"] = Hint(
    mistake=lambda ring, x: shift_along_line(ring, x, Ring(4, periodic=False)),
    words="pass a function of the size that builds this topology with the same options",
    fixed=lambda ring, x: shift_along_line(ring, x, lambda size: Ring(size, periodic=False)),
    single_process=lambda batches: [torch.zeros_like(batches[0]), batches[0], batches[1]],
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
    return loss if ring.rank == 0 else torch.zeros(())


HINTS["backward_on_one_rank"] = Hint(
    mistake=backward_on_first_rank,
    words="use torch.zeros(()) on any rank whose loss shouldn't count",
    fixed=loss_on_first_rank,
    single_process=lambda batches: [torch.cat(batches).square().sum(), *torch.zeros(2)],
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
    words="Pass x.to_dense() instead",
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

# (operations rows)


# ---- losses and data -----------------------------------------------------------------------------


# (nn rows)


# ---- training ------------------------------------------------------------------------------------


# (training rows)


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
