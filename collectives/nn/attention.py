"""Attention over a sequence that lies on several ranks, one block of keys and values at a time.

Forward: torch's kernels return the output ``o_b`` of a block and the log-sum-exp ``l_b`` of its
scores. Those of all blocks are ``l = log(sum(exp(l_b)))`` and ``o = sum(exp(l_b - l) * o_b)``.

Backward: the gradient of a score is ``p * (do @ v - do @ o)``, where ``p = exp(score - l)`` is the
weight of the key and ``do`` the gradient of the output. It depends on other blocks only through
``o`` and ``l``. So autograd keeps this rank's query, key and value, ``o`` and ``l``; and torch's
kernels, given this ``o`` and ``l``, return the gradients of one block.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
from torch import Tensor

from ..autograd.token import Link, apply_ordered
from ..errors import ArgumentError
from ..operations.ring import check_periodic, refuse_create_graph
from ..utils.compiler import disable_compile

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ..engine.plan import Axis
    from ..exchange import Exchange
    from ..operations.p2p import Shapes

aten: Any = torch.ops.aten


@disable_compile
def ring_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    exchange: Exchange,
    *,
    causal: bool = False,
    zigzag: bool = False,
    scale: float | None = None,
    axis: Axis = None,
    shapes: Shapes = "same",
) -> Tensor:
    """Return ``scaled_dot_product_attention`` of this rank's queries and the keys of all ranks.

    Each rank holds a part of the sequence. Keys and values travel round the ring; while one block
    is attended to, the next is on its way. Memory does not grow with the number of ranks: in
    backward the blocks travel once more, with their gradients.

    On a CPU, and for half floats on NVIDIA GPUs, torch's flash attention computes each block.
    Elsewhere the scores of one block are held in memory.

    Every rank must call it. It needs no ``join`` as long as the loss of each rank depends on the
    result. Gradient: to query, key and value, but once (no ``create_graph=True``, no
    ``torch.func``).

    Args:
        query: (batch, heads, this rank's positions, width).
        key: Likewise. It may have fewer heads, of which each serves as many heads of the query.
        value: Like ``key``; its width is that of the result.
        exchange: Over the ranks on which the sequence lies.
        causal: Attend to no later position. The positions of rank 0 come first, then those of rank
            1, and so on; the first ranks have less to compute than the last.
        zigzag: With ``causal``: each rank holds the positions that :func:`zigzag` returns, and all
            ranks have equally much to compute.
        scale: Factor on the scores; None: 1 / sqrt(width).
        axis: The mesh axis along which the sequence lies; may be left out where there is only one.
        shapes: "discover", on every rank: ranks may have different numbers of positions (one more
            small exchange for each block).

    Returns:
        (batch, heads, this rank's positions, width of the values).

    Raises:
        ArgumentError: Shapes or data types that do not fit together, or an axis with open ends.
        ExchangeError: An exchange failed; the text says why.

    Example:
        >>> def program(adapter):
        ...     exchange = Exchange(Ring, adapter)
        ...     x = torch.full((1, 1, 1, 8), 1.0 + exchange.rank)  # one position on each rank
        ...     y = ring_attention(0 * x, x, x, exchange, causal=True)
        ...     return round(y.mean().item(), 4)
        >>> simulate(3, program)  # the mean of 1; of 1 and 2; of 1, 2 and 3
        [1.0, 1.5, 2.0]

    Source: Liu et al. 2023, "Ring attention with blockwise transformers for near-infinite context".
    """
    device = query.device.type
    if torch.is_autocast_enabled(device) and query.dtype != torch.float64:  # as torch's attention
        dtype = torch.get_autocast_dtype(device)
        query, key, value = (x.to(dtype) for x in (query, key, value))
    _check(query, key, value, exchange, causal=causal)
    check_periodic(exchange, axis, "ring_attention")
    factor = query.size(3) ** -0.5 if scale is None else scale
    ring = _Ring(exchange, axis, shapes, causal, zigzag, factor)
    # The kernels of flash attention take it for granted that the last dim has stride 1.
    qkv = [x if x.stride(3) == 1 else x.contiguous() for x in (query, key, value)]
    (output,) = apply_ordered(_RingAttention, exchange.communicator, ring, *qkv)
    return cast("Tensor", output)


def zigzag(sequence: Tensor, rank: int, size: int, dim: int) -> Tensor:
    """Return the part of a sequence that a rank holds for ``ring_attention(zigzag=True)``.

    The sequence is split into 2 * ``size`` chunks; the part is chunk ``rank`` followed by chunk
    ``2 * size - 1 - rank``. Split tokens, labels and the positions for embeddings alike.

    Args:
        sequence: The whole sequence, the same on all ranks.
        rank: Position of the rank on the axis along which the sequence lies.
        size: Number of ranks on it.
        dim: The dim of the sequence.

    Example:
        >>> [zigzag(torch.arange(8), rank, 2, dim=0).tolist() for rank in range(2)]
        [[0, 1, 6, 7], [2, 3, 4, 5]]

    Source: zhuzilin/ring-flash-attention.
    """
    chunks = sequence.tensor_split(2 * size, dim)
    return torch.cat([chunks[rank], chunks[-1 - rank]], dim)


def _check(query: Tensor, key: Tensor, value: Tensor, exchange: Exchange, *, causal: bool) -> None:
    fits = (
        query.dim() == key.dim() == value.dim() == 4
        and query.dtype == key.dtype == value.dtype
        and (len(query), query.size(3)) == (len(key), key.size(3))
        and key.shape[:3] == value.shape[:3]
        and query.size(1) % key.size(1) == 0
        and (not causal or query.size(2) == key.size(2))
    )
    if not fits:
        given = ", ".join(f"{tuple(x.shape)} {x.dtype}" for x in (query, key, value))
        raise ArgumentError(
            "ring_attention: expected query, key and value of (batch, heads, positions, width) and"
            f" one data type, got {given} {exchange.communicator.here}; the heads of key and value"
            " must divide those of the query, and causal=True needs as many keys as queries"
        )


# ---- all blocks ----------------------------------------------------------------------------------


class _Ring(NamedTuple):
    """The arguments of ``ring_attention``."""

    exchange: Exchange
    axis: Axis
    shapes: Shapes
    causal: bool
    zigzag: bool
    scale: float

    def blocks(
        self, query: Tensor, key: Tensor, value: Tensor
    ) -> Iterator[tuple[tuple[Tensor, Tensor], slice, slice, bool]]:
        """Yield each rank's key and value, which queries see which keys, and if causally masked."""
        rank = self.exchange.rank
        blocks = self.exchange.ring_pass((key, value), axis=self.axis, shapes=self.shapes)
        for source, block in blocks:
            queries = keys = slice(None)
            if self.causal and source > rank:  # later than all queries or, zigzag, the first half
                queries = slice((query.size(2) + 1) // 2 if self.zigzag else query.size(2), None)
            elif self.causal and self.zigzag and source < rank:
                keys = slice((block[0].size(2) + 1) // 2)  # the second half is later than all here
            yield block, queries, keys, self.causal and source == rank


class _RingAttention(torch.autograd.Function):
    """The blocks travel round the ring in forward, and again in backward, with their gradients.

    The token makes all ranks run backward, in the same order (``engine/order.py``).
    """

    @staticmethod
    def forward(ctx: Any, link: Link, _: Tensor, ring: _Ring, *qkv: Tensor) -> Any:
        query = qkv[0]
        dtype = torch.promote_types(query.dtype, torch.float32)
        output = query.new_zeros((*query.shape[:3], qkv[2].size(3)), dtype=dtype)
        total = query.new_full(query.shape[:3], -torch.inf, dtype=dtype)  # the log-sum-exp
        for block, queries, keys, causal in ring.blocks(*qkv):
            part = [query[:, :, queries], *[x[:, :, keys] for x in block]]
            if all(x.numel() for x in part):
                new, new_total = _attend(*part, causal=causal, scale=ring.scale)
                old, old_total = output[:, :, queries], total[:, :, queries]  # views
                weight = (new_total - old_total).sigmoid()  # exp(new_total - that of both)
                old.lerp_(new.to(dtype), weight.unsqueeze(3))
                old_total.copy_(old_total.logaddexp(new_total))
        output = output.to(query.dtype)
        ctx.ring = ring
        return link.finish_forward(ctx, [output], save=[*qkv, output, total])

    @staticmethod
    @disable_compile
    def backward(ctx: Any, _: Tensor, grad: Tensor) -> tuple[Tensor | None, ...]:
        ring: _Ring = ctx.ring
        exchange, axis = ring.exchange, ring.axis
        refuse_create_graph("ring_attention", exchange)
        query, key, value, output, total = ctx.link.begin_backward(ctx)
        grad = torch.zeros_like(output) if grad is None else grad
        grad_query = torch.zeros_like(query)
        grads: list[Tensor] = []
        blocks = ring.blocks(query, key, value)
        # Our own block comes last: by then its gradients have visited all other ranks.
        for block, queries, keys, causal in chain(blocks, [next(blocks)]):
            # The gradients of the previous block follow it, and those of this one arrive.
            arriving = exchange.start_shift(grads, like=list(block), axis=axis) if grads else None
            new = [torch.zeros_like(x) for x in block]
            part = [x[:, :, queries].contiguous() for x in (grad, output, total)]
            part += [query[:, :, queries], *[x[:, :, keys] for x in block]]
            if all(x.numel() for x in part):
                of_query, *of_block = _attend_backward(*part, causal=causal, scale=ring.scale)
                grad_query[:, :, queries] += of_query
                for x, y in zip(new, of_block, strict=True):
                    x[:, :, keys] = y.unflatten(1, (x.size(1), -1)).sum(2)  # over repeated heads
            grads = [x + y for x, y in zip(new, arriving.wait(), strict=True)] if arriving else new
        return None, None, None, grad_query, *grads


# ---- one block -----------------------------------------------------------------------------------


def _has_flash(query: Tensor, value: Tensor) -> bool:
    """Return whether torch's flash attention takes them."""
    width = query.size(3)
    if width != value.size(3) or not query.is_cuda:
        return width == value.size(3) and query.device.type == "cpu"
    fits = query.dtype in (torch.float16, torch.bfloat16) and width % 8 == 0 and width <= 256
    return fits and torch.cuda.get_device_capability(query.device) >= (8, 0)


def _repeat_heads(query: Tensor, *tensors: Tensor) -> list[Tensor]:
    """Return keys and values with as many heads as the query."""
    times = query.size(1) // tensors[0].size(1)
    return [x if times == 1 else x.repeat_interleave(times, 1) for x in tensors]


def _attend(
    query: Tensor, key: Tensor, value: Tensor, *, causal: bool, scale: float
) -> tuple[Tensor, Tensor]:
    """Return the attention to one block, and the log-sum-exp of its scores."""
    key, value = _repeat_heads(query, key, value)
    if _has_flash(query, value):
        name = "_scaled_dot_product_flash_attention" + ("" if query.is_cuda else "_for_cpu")
        output, total, *_ = getattr(aten, name)(query, key, value, 0.0, causal, scale=scale)
        return output, total
    scores = _scores(query, key, causal=causal, scale=scale)
    total = scores.logsumexp(3)
    return (scores - total.unsqueeze(3)).exp().to(value.dtype) @ value, total


def _attend_backward(
    grad: Tensor, output: Tensor, total: Tensor, query: Tensor, key: Tensor, value: Tensor,
    *, causal: bool, scale: float,
) -> tuple[Tensor, Tensor, Tensor]:  # fmt: skip
    """Return the gradients of one block, with the query's heads, given the result of all blocks."""
    key, value = _repeat_heads(query, key, value)
    if _has_flash(query, value):
        given: tuple[Any, ...] = (grad, query, key, value, output, total)
        backward = aten._scaled_dot_product_flash_attention_for_cpu_backward
        options: tuple[Any, ...] = (0.0, causal)
        if query.is_cuda:
            backward = aten._scaled_dot_product_flash_attention_backward
            seed = torch.zeros((), dtype=torch.int64, device=query.device)  # of dropout: it is off
            options = (None, None, query.size(2), key.size(2), *options, seed, seed)
        of_query, of_key, of_value = backward(*given, *options, scale=scale)
        return of_query, of_key, of_value
    weights = (_scores(query, key, causal=causal, scale=scale) - total.unsqueeze(3)).exp()
    change = grad @ value.mT - (grad * output).sum(3, keepdim=True)
    scores = (weights * change * scale).to(query.dtype)
    return scores @ key, scores.mT @ query, weights.to(grad.dtype).mT @ grad


def _scores(query: Tensor, key: Tensor, *, causal: bool, scale: float) -> Tensor:
    scores = (query @ key.mT).to(torch.promote_types(query.dtype, torch.float32)) * scale
    later = torch.ones(scores.shape[2:], dtype=torch.bool, device=scores.device).triu(1)
    return scores.masked_fill(later, -torch.inf) if causal else scores
