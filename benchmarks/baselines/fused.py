"""The CLIP loss for CPUs, with hand-written gradients."""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor

from .by_hand import FunctionContext
from .messages import all_gather, peers, post, wait_for


def _gradients(ctx: FunctionContext, factor: Tensor) -> tuple[Tensor, ...]:
    """Return the image, text and scale gradients, overlapping communication with compute."""
    grad_logits, image, texts, scale = ctx.saved_tensors
    scaled = image * (scale * factor)
    blocks = grad_logits.T.chunk(dist.get_world_size())
    receives = [(peer, torch.empty_like(image)) for peer in peers()]
    works = post(receives=receives)
    works += post(sends=[(peer, blocks[peer] @ scaled) for peer in peers()])
    grad_text = blocks[dist.get_rank()] @ scaled
    grad_image = grad_logits @ texts
    grad_scale = grad_image.flatten().dot(image.flatten()) * factor
    grad_image.mul_(scale * factor)
    wait_for(works)
    for _, chunk in receives:
        grad_text.add_(chunk)
    return grad_image, grad_text, grad_scale


class _Clip(torch.autograd.Function):
    @staticmethod
    def forward(ctx: FunctionContext, image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
        count = len(image)
        first = dist.get_rank() * count
        texts = all_gather(text)
        logits = scale * image @ texts.T
        positives = logits.diagonal(first).clone()
        # Compute the gradient of the two cross-entropy losses with respect to the logits, using
        # in-place operations.
        grad_logits = logits.softmax(1)
        row_lse = logits.amax(1) - grad_logits.amax(1).log()
        # Each text's logits form a column, which is spread across the ranks.
        peaks = logits.amax(0, keepdim=True)
        weights = logits.sub_(peaks).exp_()
        column_lse = all_gather(weights.sum(0).log() + peaks).logsumexp(0)
        grad_logits.addcmul_(weights, (peaks - column_lse).exp())
        grad_logits.diagonal(first).sub_(2)
        ctx.save_for_backward(grad_logits, image, texts, scale)
        return ((row_lse + column_lse[first : first + count]) / 2 - positives).mean()

    @staticmethod
    def backward(ctx: FunctionContext, grad: Tensor) -> tuple[Tensor, ...]:
        # Assumes that every rank's loss has the same weight, as it does under DDP.
        return _gradients(ctx, grad / (2 * len(ctx.saved_tensors[0])))


clip_loss: Callable[..., Tensor] = _Clip.apply
