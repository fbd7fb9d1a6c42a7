"""Supports code that may run while a CUDA graph is being captured.

A capture runs the Python code once, and only records the work of the device. A replay repeats that
work, and nothing that the host has done.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

if TYPE_CHECKING:
    from torch import Tensor


def is_capturing() -> bool:
    """Return whether the work of the current stream is being recorded in a CUDA graph."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def upload(table: Tensor, device: torch.device) -> Tensor:
    """Copy a table from the CPU to a device, without a host sync. Replays copy the same values."""
    if device.type == "cuda":
        # torch keeps pinned memory alive until the copy is done, or while a graph may replay it.
        table = table.pin_memory()
    return table.to(device, non_blocking=True)
