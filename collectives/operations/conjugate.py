"""The operations for a loss that all ranks compute alike, and that counts only once.

In this convention, which is Megatron's, a tensor is either *replicated* or *local*. All ranks hold
the same replicated tensor, and each also gets its whole gradient. A local tensor is a slice of it,
or one term of a sum. Two functions convert between them, and each is the backward of the other::

                 slices (sizes=[...])     terms (sizes=None)
    to_local     take the own slice       do nothing
    replicate    all-gather               all-reduce

Source: the operators f and g in Shoeybi et al. 2019, "Megatron-LM".
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor

from ..autograd.compile import call_in_backward_order, find_compiled_endpoint, keep_order
from ..autograd.token import BackwardScope
from ..engine.envelope import ANY_FORWARD
from ..utils.torch_internals import inside_backward
from . import algorithms
from .participants import CollectiveCall

if TYPE_CHECKING:
    from ..exchange import Exchange

Slices = list[int] | None


def as_replicated(
    exchange: Exchange, local: Tensor, whole: Tensor, dim: int, sizes: Slices
) -> Tensor:
    """Return ``whole``, which was gathered or summed from ``local`` outside of autograd."""
    apply: Any = _Replicated.apply
    return cast("Tensor", apply(local, whole, exchange, dim, sizes))


def to_local(exchange: Exchange, x: Tensor, dim: int, sizes: Slices) -> Tensor:
    """Return this rank's slice or term of a replicated tensor. Only the backward communicates."""
    if exchange.size == 1 or not (torch.is_grad_enabled() and x.requires_grad):
        return _own_part(exchange, x, dim, sizes)
    if torch.compiler.is_compiling():
        # Like an exchange, the call takes the previous number, which keeps the calls in order.
        endpoint = exchange.endpoint
        previous = endpoint.communicator.order.compiled_number
        local, number = torch.ops.collectives.to_local(x, endpoint.handle, dim, sizes, previous)
        keep_order(endpoint, number)
        return cast("Tensor", local)
    return cast("Tensor", _Local.apply(x, exchange, dim, sizes))  # type: ignore[no-untyped-call]


def _own_part(exchange: Exchange, x: Tensor, dim: int, sizes: Slices) -> Tensor:
    if sizes is None:
        return x.view_as(x)
    rank = exchange.rank
    part = x.narrow(dim, sum(sizes[:rank]), sizes[rank])
    return part.clone()  # A view would keep the whole tensor alive.


def _number_call(exchange: Exchange) -> int:
    """Return a number by which the ranks recognize the backward of a call that has sent nothing."""
    if inside_backward():  # Ranks may differ in how much of a checkpoint they recompute.
        return ANY_FORWARD
    progress = exchange.endpoint.communicator.progress
    progress.local_calls += 1
    return progress.local_calls


def _replicate_gradient(
    exchange: Exchange, gradient: Tensor, number: int, dim: int, sizes: Slices
) -> Tensor:
    """Run the backward of the call of :func:`to_local` that has this number."""
    with torch.no_grad(), BackwardScope(exchange.endpoint.communicator, number):
        if sizes is None:
            call = CollectiveCall(exchange, "sum_gradient", gradient, None, op="sum")
            (whole,) = call.run(partial(algorithms.all_reduce, op="sum"))
        else:
            call = CollectiveCall(exchange, "split", gradient, None, dim=dim)
            (whole,) = call.run(partial(algorithms.all_gather, dim=dim), [sizes])
    return as_replicated(exchange, gradient, whole, dim, sizes)


class _Replicated(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, _local: Tensor, whole: Tensor, exchange: Exchange, dim: int, sizes: Slices
    ) -> Tensor:
        ctx.arguments = (exchange, dim, sizes)
        return whole.detach()  # Unlike a view, this may be modified in place.

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        exchange, dim, sizes = ctx.arguments
        return to_local(exchange, gradient, dim, sizes), None, None, None, None


class _Local(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, exchange: Exchange, dim: int, sizes: Slices) -> Tensor:
        ctx.arguments = (exchange, _number_call(exchange), dim, sizes)
        return _own_part(exchange, x, dim, sizes)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        exchange, number, dim, sizes = ctx.arguments
        return _replicate_gradient(exchange, gradient, number, dim, sizes), None, None, None


# ---- compiled code -------------------------------------------------------------------------------
# Dynamo cannot trace an exchange in the backward of a Function, so two operators call the above.


def _find_exchange(handle: str) -> Exchange:
    return cast("Exchange", find_compiled_endpoint(handle).owner())


@torch.library.custom_op("collectives::to_local", mutates_args=())
def _to_local_op(
    x: Tensor, handle: str, dim: int, sizes: Slices, after: Tensor
) -> tuple[Tensor, Tensor]:
    exchange = _find_exchange(handle)
    number = torch.tensor([_number_call(exchange)], device="cpu")
    return _own_part(exchange, x, dim, sizes).clone(), number


@_to_local_op.register_fake
def _(x: Tensor, handle: str, dim: int, sizes: Slices, after: Tensor) -> tuple[Tensor, Tensor]:
    number = torch.empty(1, dtype=torch.int64, device="cpu")
    return _own_part(_find_exchange(handle), x, dim, sizes).clone(), number


@torch.library.custom_op("collectives::replicate_gradient", mutates_args=())
def _replicate_gradient_op(
    gradient: Tensor, number: Tensor, handle: str, dim: int, sizes: Slices, after: Tensor | None
) -> tuple[Tensor, Tensor]:
    whole = _replicate_gradient(_find_exchange(handle), gradient, int(number), dim, sizes)
    return whole.contiguous(), number.clone()


@_replicate_gradient_op.register_fake
def _(
    gradient: Tensor, number: Tensor, handle: str, dim: int, sizes: Slices, after: Tensor | None
) -> tuple[Tensor, Tensor]:
    shape = list(gradient.shape)
    if sizes is not None:
        shape[dim] = sum(sizes)
    return gradient.new_empty(shape), number.clone()


def _setup_context(ctx: Any, inputs: tuple[Any, ...], output: tuple[Tensor, Tensor]) -> None:
    ctx.arguments = inputs[1:-1]
    ctx.save_for_backward(output[1])


def _backward(ctx: Any, gradient: Tensor, _: object) -> tuple[Tensor | None, ...]:
    arguments = (gradient, *ctx.saved_tensors, *ctx.arguments)
    whole, _ = call_in_backward_order(_replicate_gradient_op, *arguments)
    return whole, None, None, None, None


_to_local_op.register_autograd(_backward, setup_context=_setup_context)
