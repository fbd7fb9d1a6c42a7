"""A small summary of a tensor, which tells whether a recomputation has reproduced it."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from .precision import upcast

_NUM_SUMS = 256
_MAX_TOLERANCE = 0.01


class Sketch(NamedTuple):
    """Pseudorandom linear combinations of the finite elements of a tensor.

    The distance between two sketches estimates the distance between their tensors. A plain sum
    would not, because it is constant for the result of a softmax or a normalization.

    Args:
        sums: The linear combinations.
        tolerance: The distance that rounding errors can explain.
    """

    sums: Tensor
    tolerance: Tensor

    @staticmethod
    def of(tensor: Tensor) -> Sketch:
        """Summarize a floating-point or complex tensor without synchronizing the host."""
        values = upcast(tensor.detach().to_dense()).flatten().nan_to_num(0.0, 0.0, 0.0)
        rows = pad(values, (0, -len(values) % _NUM_SUMS)).view(-1, _NUM_SUMS)
        # These weights look random, but need no generator.
        weights = torch.arange(len(rows), dtype=torch.float32, device=rows.device).square().cos()
        # Many accelerator kernels are nondeterministic, and may work in bf16 whatever they return.
        rounding = torch.finfo(tensor.dtype).eps ** 0.5 if tensor.is_cpu else _MAX_TOLERANCE
        tolerance = min(rounding, _MAX_TOLERANCE) * torch.linalg.vector_norm(values)
        return Sketch(rows.mul_(weights[:, None]).sum(0), tolerance)

    def differs(self, other: Sketch) -> bool:
        """Return whether the two tensors differ by more than rounding errors."""
        return bool(torch.linalg.vector_norm(self.sums - other.sums) > self.tolerance)
