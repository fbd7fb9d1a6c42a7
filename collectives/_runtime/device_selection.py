"""Selects a device: the local accelerator if there is one, and the CPU otherwise."""

from __future__ import annotations

import torch

from .._utils.reporting import see_docs
from ..errors import ContextError


def accelerator_kind() -> str | None:
    """Return the device type of the available accelerator, such as ``"cuda"``, or None."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None:
        return None
    return accelerator.type


def with_index(device: torch.device) -> torch.device:
    """Normalize ``device`` to match ``Tensor.device``, where only accelerators have an index."""
    if has_index(device):
        return device
    if device.type == "cuda" and not torch.cuda.is_initialized():
        return torch.device("cuda", 0)  # Selecting another device would have initialized CUDA.
    return torch.empty(0, device=device).device


def has_index(device: torch.device) -> bool:
    """Return whether ``device`` names a specific accelerator, such as ``cuda:1``."""
    return device.type != "cpu" and device != torch.device(device.type)


def pick_device(local_rank: int | None, requested: torch.device | None = None) -> torch.device:
    """Return the device that a process should use in a new process group.

    If only one device is visible, we use it regardless of the local rank. With
    ``srun --gpus-per-task=1`` or ``CUDA_VISIBLE_DEVICES``, each process sees its own device as
    device 0.

    Args:
        local_rank: This process's rank on its node, if known.
        requested: The device the user asked for. Without an index, it only selects the device type.

    Raises:
        ContextError: If multiple devices are visible and none corresponds to the local rank.
    """
    if requested is None:
        kind = accelerator_kind()
    elif has_index(requested):
        return requested
    else:
        kind = requested.type
    if kind is None or kind in ("cpu", "mps"):  # torch.distributed has no backend for MPS.
        return torch.device("cpu")
    count = torch.get_device_module(kind).device_count()
    if count == 1:
        return torch.device(kind, 0)
    if local_rank is None or local_rank >= count:
        raise ContextError(
            f"cannot select a device: expected a local rank below {count} (the number of visible"
            f" {kind} devices), got {local_rank}. Each process needs its own device and LOCAL_RANK."
            f" {see_docs('errors.md#no-device')}"
        )
    return torch.device(kind, local_rank)
