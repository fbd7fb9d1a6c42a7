"""A hand-written gradient cache."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

Encoder = Callable[[Tensor], Tensor]


def in_chunks(encoder: Encoder, batch: Tensor, chunk_size: int) -> Tensor:
    """Encode one chunk at a time."""
    return torch.cat([encoder(chunk) for chunk in batch.split(chunk_size)])


def backward_in_two_passes(
    encoder: Encoder, batches: Sequence[Tensor], loss: Callable[..., Tensor], chunk_size: int
) -> None:
    """Accumulate the encoder's gradients for a loss that takes each batch's features."""
    with torch.no_grad():
        features = [in_chunks(encoder, batch, chunk_size).requires_grad_() for batch in batches]
    gradients = torch.autograd.grad(loss(*features), features)
    for batch, gradient in zip(batches, gradients, strict=True):
        chunk_grads = gradient.split(chunk_size)
        for chunk, chunk_grad in zip(batch.split(chunk_size), chunk_grads, strict=True):
            encoder(chunk).backward(chunk_grad)
