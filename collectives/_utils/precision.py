"""Handles fp16 and bf16 values, which are accumulated in float32."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from .values import Arguments, format_dtypes

HALF_DTYPES = (torch.float16, torch.bfloat16)


def upcast(x: Tensor) -> Tensor:
    """Convert an fp16 or bf16 tensor to float32, and return any other tensor unchanged."""
    return x.float() if x.dtype in HALF_DTYPES else x


def with_dtypes(arguments: Arguments, tensors: Sequence[Tensor]) -> Arguments:
    """Add the dtypes to the arguments that ranks compare, if :func:`upcast` would hide them."""
    if not any(x.dtype in HALF_DTYPES for x in tensors):
        return arguments
    dtypes = format_dtypes([x.dtype for x in tensors])
    return (*arguments, ("dtype", dtypes))


def cat(tensors: Sequence[Tensor], dim: int = 0) -> Tensor:
    """Concatenate tensors, even fp16 ones under CPU autocast to bf16, which torch.cat rejects."""
    if tensors[0].dtype not in HALF_DTYPES:
        return torch.cat(list(tensors), dim)
    with torch.autocast("cpu", enabled=False):
        return torch.cat(list(tensors), dim)


def autocast_enabled(x: Tensor) -> bool:
    """Return whether autocast applies to the device of a tensor. The meta device has none."""
    return not x.is_meta and torch.is_autocast_enabled(x.device.type)


def without_autocast(x: Tensor) -> torch.autocast:
    """Return a context that disables autocast for the device of a tensor."""
    return torch.autocast("cpu" if x.is_meta else x.device.type, enabled=False)


def divide(x: Tensor, count: int) -> Tensor:
    """Return ``x / count``. Unlike ``/``, this saves no tensor that a backward pass would free."""
    quotient: Tensor = torch.ops.aten.div.Scalar(x, count)
    return quotient


def fan_out(x: Tensor, count: int) -> tuple[Tensor, ...]:
    """Return ``count`` aliases of ``x`` whose gradients are summed in at least float32.

    Autograd rounds after each addition when a tensor is used several times. The backward of
    ``expand`` is a single ``sum``, which accumulates in float32 and rounds once.
    """
    if count > 2 and x.requires_grad and x.dtype in HALF_DTYPES and x.layout == torch.strided:
        return x.expand(count, *x.shape).unbind()
    return (x,) * count


def widest_float(device: torch.device) -> torch.dtype:
    """Return float64, or float32 on a device that has none, such as MPS."""
    try:
        return torch.empty(0, dtype=torch.float64, device=device).dtype
    except TypeError:
        return torch.float32
