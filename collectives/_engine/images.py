"""Sends channels-last tensors in the order they have in memory, instead of converting them twice.

The sender views such a tensor's memory as a contiguous tensor with the same shape, and sets a bit
in the envelope. The receiver sees that bit and restores the strides. Layouts can differ across
ranks, so a rank that doesn't pass any channels-last tensor converts its results to contiguous.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from .._utils.memory import memory_format_of
from .call import Call


def find_channels_last(tensors: Sequence[Tensor | None]) -> set[int]:
    """Return the indices of the tensors that are channels-last and not contiguous."""
    return {
        i
        for i, x in enumerate(tensors)
        if x is not None and x.ndim >= 4 and memory_format_of(x) != torch.contiguous_format
    }


def in_memory_order(call: Call, tensors: Sequence[Any], channels_last: set[int]) -> list[Any]:
    """Replace each of these inputs with a contiguous view, unless it's packed with others."""
    routing = call.routing
    sendable = [i for route in routing.routes.values() for i in route.outgoing.images]
    copied = [i for i, _ in routing.copies]
    inputs = list(tensors)
    for i in channels_last.intersection(sendable + copied):
        inputs[i] = tensors[i].movedim(1, -1).view(tensors[i].shape)
    return inputs


def restore_strides(x: Tensor, *, keeps_layout: bool) -> Tensor:
    """Return the tensor whose memory :func:`in_memory_order` viewed as ``x``."""
    batch, channels, *pixels = x.shape
    # If the exchange started in inference mode, its results should be inference tensors.
    with torch.inference_mode(x.is_inference()):
        image = x.view(batch, *pixels, channels).movedim(-1, 1)
        # Unlike a view, a detached tensor may be modified in place in any grad mode.
        return image.detach() if keeps_layout else image.contiguous()
