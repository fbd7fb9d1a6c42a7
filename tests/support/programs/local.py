"""Rank-local arithmetic. Every variable in a program is a matrix of shape ``SHAPE``.

These functions keep their values small, because rounding errors in huge gradients would look like
bugs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor, nn

ROWS, COLUMNS = SHAPE = (4, 3)

PARAMETERS = ("w", "a", "b")
LEAVES = (*PARAMETERS, "x")  # "x" is a leaf but not a parameter, like positions in a force field.
ALWAYS_TRAINED = "w"

FINITE: dict[str, Callable[[Tensor], Tensor]] = {
    "sin": torch.sin,
    "identity": lambda x: x,
    "tanh": torch.tanh,
    "strided": lambda x: x.T.contiguous().T,
    "detach": Tensor.detach,
}
# These functions have non-finite derivatives, and their results never feed into a loss. If the
# library wrongly backpropagates zeros instead of None through one of them, a leaf's gradient
# becomes NaN, which exposes the bug.
POISONS: dict[str, Callable[[Tensor], Tensor]] = {
    "nan": lambda x: x * torch.nan,
    "infinite_slope": lambda x: (x - x.detach()).sqrt(),
}
FUNCTIONS = FINITE | POISONS

# Ways to store the same values in memory. The last two keep the strides, but store the conjugated
# or negated numbers and set a flag that makes PyTorch undo that when reading them.
LAYOUTS: dict[str, Callable[[Tensor], Tensor]] = {
    "plain": lambda x: x,
    "transposed": lambda x: x.transpose(0, -1).contiguous().transpose(0, -1),
    "with gaps": lambda x: torch.stack([x, x.detach() + 1], -1)[..., 0],
    "at an offset": lambda x: torch.stack([x.detach() + 1, x])[1],
    "channels_last": lambda x: x.to(memory_format=torch.channels_last) if x.dim() == 4 else x,
    "conjugate bit": lambda x: x.conj_physical().conj(),
    "negative bit": lambda x: torch._neg_view(-x),
}

# Which results a rank keeps when one input produces more than one, as in a ring pass.
KEPT = {"all": slice(None), "last": slice(-1, None), "first": slice(1), "none": slice(0)}


class Expression(NamedTuple):
    """A function applied to the mean of some variables, or to a constant if there are none."""

    function: str
    operands: tuple[str, ...]

    def evaluate(self, variables: Mapping[str, Tensor], device: torch.device) -> Tensor:
        first, *others = [variables[name] for name in self.operands] or [_pattern(SHAPE, device)]
        mean = sum(others, first) / len(self.operands) if others else first
        return FUNCTIONS[self.function](mean)

    def __str__(self) -> str:
        return f"{self.function}({', '.join(self.operands)})"


@cache
def _pattern(shape: tuple[int, ...], device: torch.device, phase: int = 0) -> Tensor:
    numbers = torch.arange(math.prod(shape), dtype=torch.float64)
    return (numbers.square() + phase).cos().view(*shape).to(device)


def make_leaf(name: str, seed: int, device: torch.device, *, requires_grad: bool) -> Tensor:
    x = _pattern(SHAPE, device, phase=len(LEAVES) * seed + LEAVES.index(name) + 1).clone()
    return nn.Parameter(x, requires_grad) if name in PARAMETERS else x.requires_grad_(requires_grad)


def resized(x: Tensor, shape: tuple[int, ...]) -> Tensor:
    """Apply a linear map that turns ``x`` into a tensor of the given shape.

    Autograd connects the result to all of ``x``, even if either tensor is empty.
    """
    if x.shape == shape:
        return x
    matrix = _pattern((math.prod(shape), x.numel()), x.device) / math.sqrt(1 + x.numel())
    return (matrix @ x.flatten()).view(shape)


def converted(x: Tensor, dtype: torch.dtype) -> Tensor:
    """Convert a variable to a call's dtype. Complex values get a nonzero imaginary part."""
    return x * (0.6 + 0.8j) if dtype.is_complex else x.to(dtype)


def _as_float64(y: Tensor) -> Tensor:
    return (y * (0.8 - 0.6j)).real if y.is_complex() else y.double()


def change_in_place(y: Tensor) -> Tensor:
    return y.mul_(-0.5).add_(1)


def merge(results: Iterable[Tensor | None], rank: int, device: torch.device) -> Tensor:
    """Combine any number of results into one matrix.

    A rank-dependent offset is added, so that a later ``max`` across ranks doesn't have to choose
    between nearly equal values.
    """
    total = _pattern(SHAPE, device, phase=-rank)
    for index, y in enumerate(results):
        if y is not None:
            total = total + resized(_as_float64(y), SHAPE) / (index + 1)
    return total.sin()


def loss_of(x: Tensor) -> Tensor:
    return x.cos().sum()


def scale_gradients(leaves: Iterable[Tensor]) -> None:
    """Scale the gradients in place, as gradient clipping does.

    If two gradients wrongly share memory, they get scaled twice, which exposes the bug.
    """
    for leaf in leaves:
        if leaf.grad is not None:
            leaf.grad.mul_(0.5)


@torch.no_grad()
def update(leaves: Iterable[Tensor]) -> None:
    """Take an in-place SGD step, so that a later pass fails if it revisits an old graph."""
    for leaf in leaves:
        if leaf.grad is not None:
            leaf.sub_(leaf.grad, alpha=0.2)
        leaf.grad = None
