"""Provides helpers for accumulating fp16 and bf16 values in float32."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

import torch
from torch import Tensor

from .values import Arguments, format_dtypes

HALF_DTYPES = (torch.float16, torch.bfloat16)


def upcast(x: Tensor) -> Tensor:
    """Convert an fp16 or bf16 tensor to float32. Other tensors are returned unchanged."""
    return x.float() if x.dtype in HALF_DTYPES else x


def with_dtypes(arguments: Arguments, tensors: Sequence[Tensor]) -> Arguments:
    """Add the tensors' dtypes to ``arguments`` if any of them is fp16 or bf16.

    The ranks compare ``arguments`` to check that their calls match. After :func:`upcast`, they
    would no longer be able to detect a dtype mismatch from the tensors themselves.
    """
    dtypes = set(map(attrgetter("dtype"), tensors))
    if dtypes.isdisjoint(HALF_DTYPES):
        return arguments
    return (*arguments, ("dtype", format_dtypes(dtypes)))


def cat(tensors: Sequence[Tensor], dim: int = 0) -> Tensor:
    """Like ``torch.cat``, but also accept fp16 tensors under bf16 autocast on the CPU."""
    if tensors[0].dtype not in HALF_DTYPES:
        return torch.cat(list(tensors), dim)
    with torch.autocast("cpu", enabled=False):
        return torch.cat(list(tensors), dim)


def autocast_enabled(x: Tensor) -> bool:
    """Return whether autocast is enabled for a tensor's device. Always false for meta tensors."""
    return not x.is_meta and torch.is_autocast_enabled(x.device.type)


def without_autocast(x: Tensor) -> torch.autocast:
    """Return a context manager that disables autocast for a tensor's device."""
    return torch.autocast("cpu" if x.is_meta else x.device.type, enabled=False)


def divide(x: Tensor, count: int) -> Tensor:
    """Return ``x / count`` without saving any tensor for backward.

    The ``/`` operator saves the divisor as a tensor, which the first backward pass then frees.
    """
    quotient: Tensor = torch.ops.aten.div.Scalar(x, count)
    return quotient


def fan_out(x: Tensor, count: int) -> tuple[Tensor, ...]:
    """Return ``count`` aliases of ``x`` whose gradients are summed in at least float32.

    When a tensor is used multiple times, autograd adds up its gradients one by one and rounds after
    each addition. The backward of ``expand`` is a single ``sum``, which accumulates in float32 and
    only rounds once.
    """
    if count > 2 and x.requires_grad and x.dtype in HALF_DTYPES and x.layout == torch.strided:
        return x.expand(count, *x.shape).unbind()
    return (x,) * count


def widest_float(device: torch.device) -> torch.dtype:
    """Return float64 if the device supports it, and float32 otherwise (e.g. on MPS)."""
    try:
        return torch.empty(0, dtype=torch.float64, device=device).dtype
    except TypeError:
        return torch.float32
