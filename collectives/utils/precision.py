"""Helpers for accumulating fp16 and bf16 values in float32."""

from __future__ import annotations

import torch
from torch import Tensor

HALF_DTYPES = (torch.float16, torch.bfloat16)


def upcast(x: Tensor) -> Tensor:
    """Convert an fp16 or bf16 tensor to float32, and return any other tensor unchanged."""
    return x.float() if x.dtype in HALF_DTYPES else x


def fan_out(x: Tensor, count: int) -> tuple[Tensor, ...]:
    """Return ``count`` aliases of ``x`` whose gradients are summed in at least float32.

    Autograd rounds after each addition when a tensor is used several times. The backward of
    ``expand`` is a single ``sum``, which accumulates in float32 and rounds once.
    """
    if count > 2 and x.requires_grad and x.dtype in HALF_DTYPES and x.layout == torch.strided:
        return x.expand(count, *x.shape).unbind()
    return (x,) * count
