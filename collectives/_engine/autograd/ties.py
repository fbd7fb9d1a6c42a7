"""Splits the gradient of a native max or min among the ranks whose input equals the result.

The reversed plan computes a sum, and backward runs it twice: once to count the tied ranks, and once
to sum the gradients. For example, with three ranks::

    input  matches  count  summed gradient  input's gradient
    5      True     2      g                g / 2
    3      False    2      g                0
    5      True     2      g                g / 2
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from ..._protocol.plan import Spec


def find_matches(
    inputs: Sequence[Tensor], results: Sequence[Tensor], indices: Sequence[int]
) -> list[Tensor]:
    """Return a mask for each input in ``indices`` that marks the elements equal to the result."""
    return [inputs[i] == results[i] for i in indices]


def to_counts(matches: Sequence[Tensor], specs: Sequence[Spec]) -> list[Tensor]:
    """Convert the masks to ones and zeros that the reversed plan can sum."""
    return [x.to(spec.dtype) for x, spec in zip(matches, specs, strict=True)]


def share_gradient(gradient: Tensor | None, matches: Tensor, counts: Tensor) -> Tensor | None:
    """Return this rank's share of a summed gradient."""
    return None if gradient is None else gradient / counts * matches
