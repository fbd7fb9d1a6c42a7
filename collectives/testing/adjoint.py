"""The dot-product test, which verifies a backward pass without a reference implementation.

A linear map A and its adjoint A* satisfy <A x, v> = <x, A* v>, with both sides summed over ranks.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor

from ..engine.messages import differentiable
from ..operations.trees import flatten, unflatten
from ..utils.reporting import at_rank

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from typing_extensions import TypeVarTuple, Unpack

    from ..exchange import Exchange

    Ts = TypeVarTuple("Ts")


def check_adjoint(
    exchange: Exchange,
    operation: Callable[[Unpack[Ts]], object],
    *inputs: Unpack[Ts],
    seed: int = 0,
    tolerance: float = 1e-12,
) -> float:
    """Check that the backward of a linear ``operation`` is its adjoint. Every rank calls it.

    Args:
        exchange: The Exchange whose ranks take part.
        operation: A function that is called as ``operation(*inputs)`` and returns a pytree.
        inputs: Pytrees of tensors. The default tolerance assumes float64.
        seed: The seed for the random cotangent v. Each rank draws different values.
        tolerance: The largest accepted error, relative to the norms of the vectors.

    Returns:
        The relative error.

    Raises:
        AssertionError: If the error exceeds ``tolerance``.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     x = torch.randn(3, dtype=torch.float64)
        ...     return check_adjoint(exchange, lambda x: exchange.shift(x, 2), x) < 1e-12
        >>> simulate(3, program)
        [True, True, True]
    """
    originals, values, structure = flatten(inputs, exchange, "check_adjoint")
    leaves = [x.detach().clone().requires_grad_(differentiable(x.dtype)) for x in originals]
    variables = [x for x in leaves if x.requires_grad]
    with torch.enable_grad():
        result = operation(*unflatten(structure, leaves, values))
        results = flatten(result, exchange, "check_adjoint").tensors
        outputs = [y for y in results if differentiable(y.dtype)]
        generator = torch.Generator().manual_seed(seed * 1009 + exchange.rank)
        cotangents = [_random_like(y, generator) for y in outputs]
        forward = _dot(outputs, cotangents)
        found = exchange.grad(forward, variables)
    gradients = [
        torch.zeros_like(x) if g is None else g for x, g in zip(variables, found, strict=True)
    ]
    with torch.no_grad():
        squares = [_dot(x, x) for x in (outputs, cotangents, variables, gradients)]
        sums = torch.stack([forward, _dot(variables, gradients), *squares]).to(exchange.device)
        left, right, *squared = exchange.all_reduce(sums).tolist()
    y, v, x, back = (square**0.5 for square in squared)
    error = abs(left - right) / (max(y * v, x * back) or 1.0)
    assert error <= tolerance, (
        f"check_adjoint: <Ax, v> = {left}, <x, A*v> = {right}: relative error {error:.3g} above"
        f" {tolerance:.3g} {at_rank(exchange)}"
    )
    return float(error)


def _random_like(y: Tensor, generator: torch.Generator) -> Tensor:
    return torch.randn(y.shape, dtype=y.dtype, generator=generator, device="cpu").to(y.device)


def _dot(left: Sequence[Tensor], right: Sequence[Tensor]) -> Tensor:
    total = torch.zeros((), dtype=torch.float64, device="cpu")
    for a, b in zip(left, right, strict=True):
        total = total + (a.conj() * b).sum().real.to("cpu", torch.float64)
    return total
