"""Defines a row of the wide benchmark, and the inputs and wrappers that multiple rows use."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import tree_flatten

from collectives import Exchange

Side = Callable[[Any], object]
Inputs = Callable[[int], Any]

_POOL_SIZE = 2**21
_TOLERANCE = 1e-4  # The two sides may add up floats in a different order.


class Job(NamedTuple):
    """Two implementations that return the same result.

    Args:
        inputs: Maps a step number to the argument for both sides. This call isn't timed.
        ours: The implementation that uses this library.
        rival: The implementation in plain PyTorch.
        is_long: Whether a call takes many milliseconds, so that the row needs a larger time budget.
    """

    inputs: Inputs
    ours: Side
    rival: Side
    is_long: bool = False


class Fit(NamedTuple):
    """The outcome of a training run.

    Args:
        starts: The time when each step started.
        values: The results that both sides must agree on.
    """

    starts: Sequence[float]
    values: object


class Fits(NamedTuple):
    """Two ways to train for a given number of steps, for frameworks that own the training loop."""

    ours: Callable[[int], Fit]
    rival: Callable[[int], Fit]


# Each function builds a job from an Exchange on a Ring.
Jobs = dict[str, Callable[[Exchange], Job | Fits]]


def check_same(title: str, ours: object, rival: object) -> None:
    """Raise an AssertionError unless two pytrees have the same structure and values."""
    our_leaves, our_structure = tree_flatten(ours)
    rival_leaves, rival_structure = tree_flatten(rival)
    if our_structure != rival_structure:
        raise AssertionError(f"{title}: the two sides returned different structures")
    for actual, expected in zip(our_leaves, rival_leaves, strict=True):
        if isinstance(expected, Tensor):
            torch.testing.assert_close(
                actual,
                expected,
                rtol=_TOLERANCE,
                atol=_TOLERANCE,
                msg=lambda details: f"{title}: {details}",
            )
        elif type(actual) is not type(expected) or actual != expected:
            raise AssertionError(f"{title}: we returned {actual!r}, but the rival {expected!r}")


def always(value: object) -> Inputs:
    """Use the same input in every step."""
    return lambda _: value


def with_backward(job: Job, exchange: Exchange | None = None) -> Job:
    """Add the backward pass to a job that maps a tensor to a tensor.

    Pass the Exchange that our side uses, if any, so that it can call ``join``.
    """

    def both_passes(side: Side, x: Tensor, join: bool) -> tuple[Tensor, Tensor | None]:
        x = x.detach().requires_grad_()
        result = side(x)
        assert isinstance(result, Tensor)
        if join and exchange is not None:
            result = exchange.join(result)
        values = result.detach()
        result.backward(values)  # A constant gradient would pass the check even if misrouted.
        return values, x.grad

    return Job(
        job.inputs,
        ours=lambda x: both_passes(job.ours, x, join=True),
        rival=lambda x: both_passes(job.rival, x, join=False),
    )


def new_shape(step: int, rows: int, columns: int) -> tuple[int, int]:
    """Return a shape of at least ``(rows, columns)`` that no other step has."""
    lap, position = divmod(step, 64)
    # Visit the row counts out of order, so that every round gets both small and large ones.
    return rows + position * 37 % 64, columns + lap


def random_length(low: int, high: int) -> int:
    """Return a length in ``range(low, high)``. It differs across ranks and eventually repeats."""
    return int(torch.randint(low, high, ()))


def random_view(shape: Sequence[int]) -> Tensor:
    """Return a random tensor without allocating, so that preparing many steps is cheap."""
    return _pool()[: math.prod(shape)].view(*shape)


@cache
def _pool() -> Tensor:
    return torch.randn(_POOL_SIZE)


def images(layout: torch.memory_format) -> Tensor:
    """Return 4 MiB of activations."""
    return torch.randn(4, 64, 64, 64).contiguous(memory_format=layout)


def named_weights(count: int) -> dict[str, Tensor]:
    """Return small matrices and vectors, named like a model's parameters."""
    weights = {}
    for layer in range(count // 2):
        weights[f"layers.{layer}.weight"] = torch.randn(32, 32)
        weights[f"layers.{layer}.bias"] = torch.randn(32)
    return weights


def on_source[T](value: T) -> T | None:
    """Return ``value`` on rank 0 and ``None`` on the other ranks."""
    return value if dist.get_rank() == 0 else None
