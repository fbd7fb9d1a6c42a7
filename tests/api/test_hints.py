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

from collectives import Adapter, Exchange, Ring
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
