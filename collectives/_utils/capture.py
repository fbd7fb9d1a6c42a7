"""Supports code that may run while a CUDA graph is being captured.

During capture, the Python code runs once and the device work is only recorded. Replaying the graph
repeats the device work, but none of the host-side code.
"""

from __future__ import annotations

import torch
from torch import Tensor


def is_capturing() -> bool:
    """Return whether the current stream is being captured in a CUDA graph."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def upload(table: Tensor, device: torch.device) -> Tensor:
    """Copy a CPU tensor to a device without a host sync. Graph replays copy the same values."""
    if device.type == "cuda":
        # PyTorch keeps pinned memory alive until the copy finishes, and for as long as a CUDA graph
        # might replay it.
        table = table.pin_memory()
    return table.to(device, non_blocking=True)
