"""What a competent user would write with torch.distributed, on any number of CPU ranks.

These functions don't check anything. Like the library, they leave their inputs unchanged and return
new tensors.
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import softplus

from . import messages
from .direct import Map, differentiable

# PyTorch's type stub wrongly says that this returns None.
_split_and_copy: Callable[..., Any] = torch.split_with_sizes_copy

_MAX_SMALL_BYTES = 2**18

# ---- Neighbors -----------------------------------------------------------------------------------


def start_shift(outgoing: Tensor, incoming: Tensor, offset: int = 1) -> list[dist.Work]:
    """Start sending to the rank ``offset`` to the right, and receiving from the left."""
    rank = dist.get_rank()
    size = dist.get_world_size()
    return messages.post(
        sends=[((rank + offset) % size, outgoing)],
        receives=[((rank - offset) % size, incoming)],
    )


def send(x: Tensor, dst: int) -> None:
    """Send a tensor to one rank."""
    messages.wait_for(messages.post(sends=[(dst, x.contiguous())]))


def receive(like: Tensor, src: int) -> Tensor:
    """Receive a tensor with the same shape as ``like`` from one rank."""
    result = like.new_empty(like.shape)
    messages.wait_for(messages.post(receives=[(src, result)]))
    return result


def shift(x: Tensor, offset: int = 1, shape: Sequence[int] | None = None) -> Tensor:
    """Return the tensor from rank ``rank - offset``. By default, it has the same shape as ``x``."""
    result = x.new_empty(x.shape if shape is None else shape)
    messages.wait_for(start_shift(x.contiguous(), result, offset))
    return result


def shift_any_shape(x: Tensor) -> Tensor:
    """Send the shape to the right neighbor, followed by the tensor."""
    return shift(x, shape=shift(torch.tensor(x.shape)).tolist())


def from_both_neighbors(x: Tensor) -> tuple[Tensor, Tensor]:
    """Send a tensor to both neighbors, and return the tensors from the left and right."""
    from_left = torch.empty_like(x)
    from_right = torch.empty_like(x)
    messages.wait_for(start_shift(x, from_left) + start_shift(x, from_right, offset=-1))
    return from_left, from_right


shift_with_grad = differentiable(shift, adjoint=partial(shift, offset=-1))


# ---- Collectives ---------------------------------------------------------------------------------


@cache
def _has_default_policy() -> bool:
    return sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER


def _prefers_gloo(x: Tensor, lengths: Sequence[int] | None = None) -> bool:
    """Return whether gloo's own collective is a faster choice than direct messages.

    Direct messages usually win. But under Linux's default scheduling policy, gloo's thread can
    preempt the thread that posts them and then spin on its lock, which dominates a small call.
    """
    is_even = lengths is None or min(lengths) == max(lengths)
    return _has_default_policy() and x.nbytes <= _MAX_SMALL_BYTES and is_even


def start_all_reduce(x: Tensor) -> Callable[[], Tensor]:
    """Start summing ``x`` across ranks, and return a function that waits for the result."""
    if not _prefers_gloo(x):
        return messages.start_all_reduce(x)
    total = x.clone()
    work = dist.all_reduce(total, async_op=True)

    def wait() -> Tensor:
        work.wait()
        return total

    return wait


def all_reduce(x: Tensor) -> Tensor:
    """Return the sum across ranks."""
    x = x.contiguous()
    return start_all_reduce(x)() if _prefers_gloo(x) else messages.all_reduce(x)


def reduce_scatter(x: Tensor, lengths: Sequence[int] | None = None) -> Tensor:
    """Return this rank's chunk of the sum across ranks. By default, the chunks are equal-sized."""
    x = x.contiguous()
    if not _prefers_gloo(x, lengths):
        return messages.reduce_scatter(x, lengths)
    result = x.new_empty(len(x) // dist.get_world_size(), *x.shape[1:])
    dist.reduce_scatter_single(result, x)
    return result


def all_gather(x: Tensor, lengths: Sequence[int] | None = None) -> Tensor:
    """Concatenate the tensors from all ranks. Without ``lengths``, they must be equal-sized."""
    if not _prefers_gloo(x, lengths):
        return messages.all_gather(x, lengths)
    result = x.new_empty(len(x) * dist.get_world_size(), *x.shape[1:])
    dist.all_gather_single(result, x)
    return result


def all_lengths(x: Tensor) -> list[int]:
    """Return the length of every rank's tensor."""
    return all_gather(torch.tensor([len(x)])).tolist()


def all_gather_any_length(x: Tensor) -> Tensor:
    """Gather the lengths and then the tensors. Direct messages avoid having to pad them."""
    return all_gather(x, all_lengths(x))


def all_gather_any_length_with_grad(x: Tensor, lengths: Sequence[int] | None = None) -> Tensor:
    """Like :func:`all_gather_any_length`, but differentiable. Pass ``lengths`` if they're known."""
    lengths = lengths or all_lengths(x)
    gather = partial(all_gather, lengths=lengths)
    return differentiable(gather, adjoint=partial(reduce_scatter, lengths=lengths))(x)


def all_gather_list(items: list[Any]) -> list[Any]:
    """Concatenate the lists from all ranks."""
    lists: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(lists, items)
    return [item for one_list in lists for item in one_list]


def gather(x: Tensor) -> Tensor | None:
    """Concatenate equal-sized tensors on rank 0, and return ``None`` on the other ranks."""
    if dist.get_rank() != 0:
        dist.gather(x, dst=0)
        return None
    result = x.new_empty(dist.get_world_size(), *x.shape)
    dist.gather(x, list(result.unbind()), dst=0)
    return result.flatten(0, 1)


def all_to_all(
    x: Tensor, sizes: list[int] | None = None, received_sizes: list[int] | None = None
) -> Tensor:
    """Send ``sizes[i]`` rows to rank i and receive ``received_sizes[i]`` rows from it.

    By default, the chunks are equal-sized.
    """
    rows = len(x) if received_sizes is None else sum(received_sizes)
    result = x.new_empty(rows, *x.shape[1:])
    dist.all_to_all_single(result, x.contiguous(), received_sizes, sizes)
    return result


def broadcast(x: Tensor) -> Tensor:
    """Return rank 0's tensor. The other ranks pass a tensor with the same shape."""
    result = x.clone() if dist.get_rank() == 0 else torch.empty_like(x)
    dist.broadcast(result, 0)
    return result


def scatter(x: Tensor) -> Tensor:
    """Return a chunk of rank 0's tensor. The other ranks pass a tensor with the same shape."""
    chunks = list(x.chunk(dist.get_world_size()))
    result = torch.empty_like(chunks[0])
    dist.scatter(result, chunks if dist.get_rank() == 0 else None, 0)
    return result


all_reduce_with_grad = differentiable(all_reduce, adjoint=all_reduce)
all_to_all_with_grad = differentiable(all_to_all, adjoint=all_to_all)
all_gather_with_grad = differentiable(all_gather, adjoint=reduce_scatter)
reduce_scatter_with_grad = differentiable(reduce_scatter, adjoint=all_gather)


# ---- Contrastive losses, for any batch sizes -----------------------------------------------------


def clip_loss(image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
    """Compute the CLIP loss with one matrix of logits for both directions, as the library does."""
    lengths = all_lengths(text)
    first = sum(lengths[: dist.get_rank()])
    logits = scale * image @ all_gather_any_length_with_grad(text, lengths).T
    # Each text's logits form a column, which is spread across the ranks.
    lse_by_rank = all_gather_with_grad(logits.logsumexp(0, keepdim=True))
    text_lse = lse_by_rank.narrow(1, first, len(text)).logsumexp(0)
    losses = (logits.logsumexp(1) + text_lse) / 2 - logits.diagonal(first)
    return losses.sum() / fmean(lengths)


def siglip_loss(image: Tensor, text: Tensor, scale: Tensor, bias: Tensor) -> Tensor:
    """Compute the sigmoid loss of the local images against the texts from all ranks."""
    lengths = all_lengths(text)
    logits = scale * image @ all_gather_any_length_with_grad(text, lengths).T + bias
    logits.diagonal(sum(lengths[: dist.get_rank()])).neg_()
    total: Tensor = softplus(logits).sum()
    return total / fmean(lengths)


# ---- Layouts -------------------------------------------------------------------------------------


def in_channels_last(function: Map, x: Tensor) -> Tensor:
    """Apply a function to a channels-last tensor in its memory order, which avoids any copies."""
    return function(x.permute(0, 2, 3, 1)).permute(0, 3, 1, 2)


def flatten(tensors: Mapping[str, Tensor]) -> Tensor:
    """Copy tensors with the same dtype into one buffer."""
    return torch.cat([x.flatten() for x in tensors.values()])


def unflatten(flat: Tensor, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Undo :func:`flatten`, giving each tensor its own memory."""
    chunks = _split_and_copy(flat, [x.numel() for x in like.values()])
    pairs = zip(like.items(), chunks, strict=True)
    return {key: chunk.view_as(x) for (key, x), chunk in pairs}


def broadcast_dict(
    tensors: Mapping[str, Tensor] | None, shapes: Mapping[str, Sequence[int]]
) -> dict[str, Tensor]:
    """Return rank 0's float32 tensors, using one flat buffer. The other ranks pass ``None``."""
    sizes = [math.prod(shape) for shape in shapes.values()]
    flat = torch.empty(sum(sizes)) if tensors is None else flatten(tensors)
    dist.broadcast(flat, 0)
    pairs = zip(shapes.items(), _split_and_copy(flat, sizes), strict=True)
    return {key: chunk.view(shape) for (key, shape), chunk in pairs}
