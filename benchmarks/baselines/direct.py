"""The fastest plain torch.distributed code we know of: direct messages with no checks.

These baselines use the same tricks as the library. Small tensors going to the same peer are packed
into one message, and a collective on two ranks takes just one message in each direction.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from .by_hand import Pair
from .messages import post, wait_for

Map = Callable[[Tensor], Tensor]

_MAX_PACKED_BYTES = 2**18  # Above this, packing costs more than sending a second message.


class _Context(Protocol):
    adjoint: Map


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, function: Map, adjoint: Map, x: Tensor) -> Tensor:
        ctx.adjoint = adjoint
        return function(x)

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[None, None, Tensor]:
        return None, None, ctx.adjoint(grad)


def differentiable(function: Map, adjoint: Map) -> Map:
    """Wrap a linear function in a single autograd node that uses ``adjoint`` as its backward."""
    return partial(_Linear.apply, function, adjoint)


# ---- Two ranks -----------------------------------------------------------------------------------


def other_rank() -> int:
    """Return the rank of the peer."""
    return 1 - dist.get_rank()


def start_swap(outgoing: Tensor, incoming: Tensor) -> list[dist.Work]:
    """Start sending a tensor to the peer and receiving one from it."""
    peer = other_rank()
    return post(sends=[(peer, outgoing.contiguous())], receives=[(peer, incoming)])


def swap(to_left: Tensor, to_right: Tensor, out: Tensor | None = None) -> Pair:
    """Swap with both neighbors and return (from left, from right) as the two rows of ``out``."""
    if out is None:
        out = to_left.new_empty(2, *to_left.shape)
    from_left, from_right = out.unbind()
    if to_left.nbytes <= _MAX_PACKED_BYTES:
        wait_for(start_swap(torch.stack([to_right, to_left]), out))
    else:
        peer = other_rank()
        sends = [(peer, to_right.contiguous()), (peer, to_left.contiguous())]
        wait_for(post(sends=sends, receives=[(peer, from_left), (peer, from_right)]))
    return from_left, from_right


class Swap(torch.autograd.Function):
    """A differentiable version of :func:`swap`."""

    @staticmethod
    def forward(_ctx: object, to_left: Tensor, to_right: Tensor) -> Pair:
        """Exchange the tensors."""
        return swap(to_left, to_right)

    @staticmethod
    def backward(_ctx: object, to_left: Tensor, to_right: Tensor) -> Pair:
        """Send the gradients back to the ranks that the tensors came from."""
        return swap(to_left, to_right)


def _local_and_remote_half(x: Tensor) -> Pair:
    halves = x.chunk(2)
    rank = dist.get_rank()
    return halves[rank], halves[1 - rank]


def _swap_and_concatenate(kept: Tensor, sent: Tensor) -> Tensor:
    result = kept.new_empty(2 * len(kept), *kept.shape[1:])
    own, other = _local_and_remote_half(result)
    works = start_swap(sent, other)
    own.copy_(kept)
    wait_for(works)
    return result


def _swap_and_add(kept: Tensor, sent: Tensor) -> Tensor:
    result = kept.new_empty(kept.shape)
    wait_for(start_swap(sent, result))
    return result.add_(kept)


def _all_gather(x: Tensor) -> Tensor:
    return _swap_and_concatenate(x, x)


def _all_to_all(x: Tensor) -> Tensor:
    return _swap_and_concatenate(*_local_and_remote_half(x))


def _all_reduce(x: Tensor) -> Tensor:
    return _swap_and_add(x, x)


def _reduce_scatter(x: Tensor) -> Tensor:
    return _swap_and_add(*_local_and_remote_half(x))


all_gather = differentiable(_all_gather, adjoint=_reduce_scatter)
reduce_scatter = differentiable(_reduce_scatter, adjoint=_all_gather)
all_reduce = differentiable(_all_reduce, adjoint=_all_reduce)
all_to_all = differentiable(_all_to_all, adjoint=_all_to_all)
