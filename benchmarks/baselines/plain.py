"""What a competent user would write with torch.distributed, on any number of CPU ranks.

These functions don't check anything. Like the library, they leave their inputs unchanged and return
new tensors.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from . import messages
from .direct import Map, differentiable

# PyTorch's type stub wrongly says that this returns None.
_split_and_copy: Callable[..., Any] = torch.split_with_sizes_copy

# ---- Neighbors -----------------------------------------------------------------------------------


def start_shift(outgoing: Tensor, incoming: Tensor, offset: int = 1) -> list[dist.Work]:
    """Start sending to the rank ``offset`` to the right, and receiving from the left."""
    rank = dist.get_rank()
    size = dist.get_world_size()
    return messages.post(
        sends=[((rank + offset) % size, outgoing)],
        receives=[((rank - offset) % size, incoming)],
    )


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


def all_reduce(x: Tensor) -> Tensor:
    """Return the sum across ranks."""
    result = x.clone()
    dist.all_reduce(result)
    return result


def all_gather_any_length(x: Tensor) -> Tensor:
    """Gather the lengths and then the tensors. Direct messages avoid having to pad them."""
    return messages.all_gather(x, messages.all_gather(torch.tensor([len(x)])).tolist())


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


def _reduce_scatter(x: Tensor) -> Tensor:
    return messages.reduce_scatter(x.contiguous())


all_reduce_with_grad = differentiable(all_reduce, adjoint=all_reduce)
all_to_all_with_grad = differentiable(all_to_all, adjoint=all_to_all)
all_gather_with_grad = differentiable(messages.all_gather, adjoint=_reduce_scatter)
reduce_scatter_with_grad = differentiable(_reduce_scatter, adjoint=messages.all_gather)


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


def through_flat_buffer(
    in_place: Callable[[Tensor], object], tensors: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Apply an in-place collective to many tensors in a single call."""
    flat = flatten(tensors)
    in_place(flat)
    return unflatten(flat, tensors)
