"""Baselines that an expert might write in plain torch.distributed, for equal-sized CUDA shards.

These functions don't validate their arguments or check that the peers make matching calls. They all
use the default process group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, pad, scaled_dot_product_attention, softplus

from . import messages

aten = torch.ops.aten

Pair = tuple[Tensor, Tensor]


class FunctionContext(Protocol):
    """The parts of ``ctx`` that the autograd functions below use."""

    saved_tensors: tuple[Tensor, ...]
    width: int

    def save_for_backward(self, *tensors: Tensor) -> None:
        """Save tensors for the backward pass."""


def _neighbors() -> tuple[int, int]:
    rank = dist.get_rank()
    size = dist.get_world_size()
    return (rank - 1) % size, (rank + 1) % size


# ---- Exchanging with both neighbors --------------------------------------------------------------


def swap(to_left: Tensor, to_right: Tensor) -> Pair:
    """Send a tensor to each neighbor and return the tensors received from the left and right."""
    left, right = _neighbors()
    from_left = torch.empty_like(to_right)
    from_right = torch.empty_like(to_left)
    operations = [
        dist.P2POp(dist.isend, to_left, left),
        dist.P2POp(dist.isend, to_right, right),
        dist.P2POp(dist.irecv, from_right, right),
        dist.P2POp(dist.irecv, from_left, left),
    ]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    return from_left, from_right


class Swap(torch.autograd.Function):
    """A differentiable version of :func:`swap`, like the one in open_clip."""

    @staticmethod
    def forward(_ctx: FunctionContext, to_left: Tensor, to_right: Tensor) -> Pair:
        """Exchange the tensors."""
        return swap(to_left.contiguous(), to_right.contiguous())

    @staticmethod
    def backward(_ctx: FunctionContext, to_left: Tensor, to_right: Tensor) -> Pair:
        """Send the gradients back to the ranks that the tensors came from."""
        return swap(to_left.contiguous(), to_right.contiguous())


# ---- Causal attention, on tensors of shape (1, heads, tokens, head_dim) --------------------------


def _start_rotation(tensors: Sequence[Tensor]) -> Callable[[], list[Tensor]]:
    """Start sending tensors right, and return a function that waits for the left neighbor's."""
    left, right = _neighbors()
    results = [torch.empty_like(x) for x in tensors]
    sends = [dist.P2POp(dist.isend, x, right) for x in tensors]
    receives = [dist.P2POp(dist.irecv, x, left) for x in results]
    works = dist.batch_isend_irecv(sends + receives)

    def wait() -> list[Tensor]:
        for work in works:
            work.wait()
        return results

    return wait


def _visible_tokens(hop: int, num_tokens: int) -> tuple[slice, slice]:
    """Return the slices of queries and keys to use for the block that arrives after ``hop`` hops.

    For example, with 4 chunks on 2 ranks, rank 0 has chunks 0 and 3, and rank 1 has chunks 1 and 2.
    All of rank 1's queries attend to the first half of rank 0's keys, and the second half of rank
    0's queries attend to all of rank 1's keys.
    """
    everything = slice(None)
    half = num_tokens // 2
    if hop == 0:
        return everything, everything
    if hop <= dist.get_rank():
        return everything, slice(None, half)
    return slice(half, None), everything


def _pass_around(block: Tensor) -> Iterator[Tensor]:
    """Yield each rank's block in turn, receiving the next block in the background."""
    for _ in range(dist.get_world_size() - 1):
        wait_for_block = _start_rotation([block])
        yield block
        (block,) = wait_for_block()
    yield block


class ZigzagRingAttention(torch.autograd.Function):
    """The ring-flash-attention algorithm, which makes one FlashAttention-2 call per hop."""

    @staticmethod
    def forward(ctx: FunctionContext, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Attend to each block and merge the results in float32."""
        flash_attention = aten._scaled_dot_product_flash_attention
        blocks = _pass_around(torch.stack([key, value]))
        local_block = next(blocks)
        block_output, lse, *_, seed, offset, _ = flash_attention(query, key, value, is_causal=True)
        output: Tensor = block_output.float()

        for hop, block in enumerate(blocks, start=1):
            rows, columns = _visible_tokens(hop, query.size(2))
            visible = block[..., columns, :].unbind()
            block_output, block_lse, *_ = flash_attention(query[:, :, rows], *visible)
            lse_so_far = lse[:, :, rows]
            weight = torch.sigmoid(block_lse - lse_so_far)
            output[:, :, rows].lerp_(block_output.float(), weight[..., None])
            torch.logaddexp(lse_so_far, block_lse, out=lse_so_far)

        output = output.to(query.dtype)
        ctx.save_for_backward(query, local_block, output, lse, seed, offset)
        return output

    @staticmethod
    def backward(ctx: FunctionContext, grad: Tensor) -> tuple[Tensor, ...]:
        """Pass the blocks around the ring again, each followed by its accumulated gradients."""
        query, block, output, lse, seed, offset = ctx.saved_tensors

        def gradients(hop: int, block: Tensor) -> Sequence[Tensor]:
            rows, columns = _visible_tokens(hop, query.size(2))
            queries = query[:, :, rows]
            keys, values = block[..., columns, :].unbind()
            grads: Sequence[Tensor] = aten._scaled_dot_product_flash_attention_backward(
                grad[:, :, rows],
                queries,
                keys,
                values,
                out=output[:, :, rows],
                logsumexp=lse[:, :, rows].contiguous(),
                cum_seq_q=None,
                cum_seq_k=None,
                max_q=queries.size(2),
                max_k=keys.size(2),
                dropout_p=0.0,
                is_causal=hop == 0,
                philox_seed=seed,
                philox_offset=offset,
            )
            return grads

        wait = _start_rotation([block])
        block_grad_query, *block_grads = gradients(0, block)
        grad_query = block_grad_query.float()
        sums = torch.stack(block_grads).float()
        upcoming = wait()

        size = dist.get_world_size()
        for hop in range(1, size):
            (block,) = upcoming
            # Send this block and the previous block's gradients in a single NCCL call.
            wait = _start_rotation([sums, block] if hop < size - 1 else [sums])
            rows, columns = _visible_tokens(hop, query.size(2))
            block_grad_query, *block_grads = gradients(hop, block)
            grad_query[:, :, rows].add_(block_grad_query)
            sums, *upcoming = wait()
            for total, block_grad in zip(sums.unbind(), block_grads, strict=True):
                total[:, :, columns].add_(block_grad)

        (sums,) = _start_rotation([sums])()
        return grad_query.to(query.dtype), *sums.to(query.dtype).unbind()


ring_attention: Callable[[Tensor, Tensor, Tensor], Tensor] = ZigzagRingAttention.apply


class AllToAll(torch.autograd.Function):
    """Sends row ``i`` of a tensor to rank ``i``."""

    @staticmethod
    def forward(_ctx: FunctionContext, x: Tensor) -> Tensor:
        """Exchange the rows."""
        x = x.contiguous()
        result = torch.empty_like(x)
        dist.all_to_all_single(result, x)
        return result

    @staticmethod
    def backward(ctx: FunctionContext, grad: Tensor) -> Tensor:
        """Run the same all-to-all on the gradient."""
        return AllToAll.forward(ctx, grad)


_all_to_all: Callable[[Tensor], Tensor] = AllToAll.apply


def _split_by_heads(*tensors: Tensor, order: Tensor | None = None) -> Sequence[Tensor]:
    """Switch from sharding by token to sharding by head, using one all-to-all for all tensors.

    The results have shape ``(token, head, dim)``. If ``order`` is given, it reorders the tokens.
    """
    size = dist.get_world_size()
    by_rank = [x.squeeze(0).unflatten(0, (size, -1)).transpose(1, 2) for x in tensors]
    received = _all_to_all(torch.cat(by_rank, dim=2))  # (rank, token, head, dim)
    by_token = received.flatten(0, 1)
    if order is not None:
        by_token = by_token.index_select(0, order)
    return by_token.split_with_sizes([x.size(2) for x in by_rank], dim=1)


def _split_by_tokens(by_token: Tensor) -> Tensor:
    """Undo :func:`_split_by_heads` for a single tensor."""
    by_rank = by_token.unflatten(0, (dist.get_world_size(), -1))  # (rank, token, head, dim)
    received = _all_to_all(by_rank)
    by_token = received.transpose(0, 1).flatten(1, 2)
    return by_token.transpose(0, 1)[None]


def causal_attention(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    """Compute grouped-query attention on one rank."""
    return scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=True)


def ulysses_attention(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    """Compute attention using the DeepSpeed Ulysses algorithm."""
    inputs = [x.transpose(0, 1)[None] for x in _split_by_heads(query, key, value)]
    return _split_by_tokens(causal_attention(*inputs).squeeze(0).transpose(0, 1))


class PackedUlyssesAttention:
    """Ulysses attention with one variable-length call for all documents.

    Args:
        positions: Each token's position in the full sequence, listed shard by shard in rank order.
        lengths: The length of each document.
    """

    def __init__(self, positions: Tensor, lengths: Tensor) -> None:
        self._to_shard_order = positions.cuda()
        self._to_text_order = positions.argsort().cuda()
        bounds = pad(lengths.cumsum(0), (1, 0))
        self._bounds = bounds.int().cuda()
        self._longest = int(lengths.max())

    def __call__(self, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Compute causal attention within each document."""
        inputs = _split_by_heads(query, key, value, order=self._to_text_order)
        output, *_ = aten._flash_attention_forward(
            *inputs,
            cum_seq_q=self._bounds,
            cum_seq_k=self._bounds,
            max_q=self._longest,
            max_k=self._longest,
            dropout_p=0.0,
            is_causal=True,
            return_debug_mask=False,
        )
        output = output.index_select(0, self._to_shard_order)
        return _split_by_tokens(output)


# ---- Channels-last images, sharded by rows -------------------------------------------------------


def _swap_edges(x: Tensor, width: int) -> Pair:
    """Send a shard's edge rows to the neighbors and return the rows just above and below it."""
    pixels = x.movedim(1, -1)  # Channels-last tensors are contiguous in this dim order.
    top = pixels[:, :width].contiguous()
    bottom = pixels[:, -width:].contiguous()
    above, below = swap(top, bottom)
    if dist.get_rank() == 0:
        above.zero_()
    if dist.get_rank() == dist.get_world_size() - 1:
        below.zero_()
    return above.movedim(-1, 1), below.movedim(-1, 1)


class Halo(torch.autograd.Function):
    """Pads a shard with its neighbors' rows, or with zeros at the edges of the image."""

    @staticmethod
    def forward(ctx: FunctionContext, x: Tensor, width: int) -> Tensor:
        """Add ``width`` rows on both sides."""
        ctx.width = width
        above, below = _swap_edges(x, width)
        return torch.cat([above, x, below], dim=2)

    @staticmethod
    def backward(ctx: FunctionContext, grad: Tensor) -> tuple[Tensor, None]:
        """Add the gradients of the neighbors' halos to the rows those halos were copied from."""
        width = ctx.width
        from_above, from_below = _swap_edges(grad, width)
        inner = grad[:, :, width:-width].clone(memory_format=torch.channels_last)
        inner[:, :, :width].add_(from_above)
        inner[:, :, -width:].add_(from_below)
        return inner, None


class BatchNorm(torch.autograd.Function):
    """Runs the same kernels as ``nn.SyncBatchNorm``, but without the host sync."""

    @staticmethod
    def forward(
        ctx: FunctionContext, x: Tensor, weight: Tensor, bias: Tensor, module: nn.BatchNorm2d
    ) -> Tensor:
        """Gather the statistics from all ranks and use them to normalize the input."""
        channels = x.size(1)
        mean, invstd = torch.batch_norm_stats(x, module.eps)
        count = mean.new_full((1,), x.numel() // channels)
        statistics = _all_gather(torch.cat([mean, invstd, count])[None])
        means, invstds, counts = statistics.split(channels, dim=1)
        counts = counts.view(-1)
        mean, invstd = torch.batch_norm_gather_stats_with_counts(
            x,
            means,
            invstds,
            running_mean=module.running_mean,
            running_var=module.running_var,
            momentum=module.momentum or 0.0,
            eps=module.eps,
            counts=counts,
        )
        ctx.save_for_backward(x, weight, mean, invstd, counts.int())
        return torch.batch_norm_elemt(x, weight, bias, mean, invstd, module.eps)

    @staticmethod
    def backward(ctx: FunctionContext, grad: Tensor) -> tuple[Tensor | None, ...]:
        """Compute the gradients, all-reducing the two sums that the input gradient depends on."""
        x, weight, mean, invstd, counts = ctx.saved_tensors
        *local_sums, grad_weight, grad_bias = torch.batch_norm_backward_reduce(
            grad, x, mean, invstd, weight, input_g=True, weight_g=True, bias_g=True
        )
        sums = torch.cat(local_sums)
        dist.all_reduce(sums)
        sum_dy, sum_dy_xmu = sums.chunk(2)
        grad_x = torch.batch_norm_backward_elemt(
            grad, x, mean, invstd, weight, sum_dy, sum_dy_xmu, counts
        )
        return grad_x, grad_weight, grad_bias, None


_halo: Callable[[Tensor, int], Tensor] = Halo.apply
_batch_norm: Callable[[Tensor, Tensor, Tensor, nn.BatchNorm2d], Tensor] = BatchNorm.apply


def _add_halo(width: int, _module: nn.Module, inputs: tuple[Tensor]) -> Tensor:
    return _halo(inputs[0], width)


def _normalize(module: nn.BatchNorm2d, x: Tensor) -> Tensor:
    return _batch_norm(x, module.weight, module.bias, module)


def split_by_rows(model: nn.Module) -> None:
    """Convert a ResNet's layers to work on images that are sharded by rows.

    Padding with zeros is safe for max pooling, because its input comes from a ReLU.
    """
    for module in model.modules():
        if isinstance(module, nn.BatchNorm2d):
            module.forward = partial(_normalize, module)  # type: ignore[method-assign]
        elif isinstance(module, nn.Conv2d | nn.MaxPool2d):
            width = module.padding
            if isinstance(width, tuple):
                width = width[0]
            assert isinstance(width, int)
            if width > 0:
                module.padding = (0, width)
                module.register_forward_pre_hook(partial(_add_halo, width))


# ---- Contrastive losses --------------------------------------------------------------------------


def _all_gather(x: Tensor) -> Tensor:
    if x.is_cpu:
        return messages.all_gather(x)
    result = x.new_empty(dist.get_world_size() * len(x), x.size(1))
    dist.all_gather_single(result, x)
    return result


class AllGather(torch.autograd.Function):
    """Concatenates the matrices from all ranks."""

    @staticmethod
    def forward(_ctx: FunctionContext, x: Tensor) -> Tensor:
        """Gather the rows."""
        return _all_gather(x)

    @staticmethod
    def backward(_ctx: FunctionContext, grad: Tensor) -> Tensor:
        """Sum the gradients for this rank's rows across all ranks."""
        if grad.is_cpu:
            return messages.reduce_scatter(grad.contiguous())
        result = grad.new_empty(len(grad) // dist.get_world_size(), grad.size(1))
        dist.reduce_scatter_single(result, grad.contiguous())
        return result


_gather_with_grad: Callable[[Tensor], Tensor] = AllGather.apply


def _local_labels(image: Tensor) -> Tensor:
    first = dist.get_rank() * len(image)
    return torch.arange(first, first + len(image), device=image.device)


def infonce_loss(image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
    """Compute the cross-entropy of the local images against the texts from all ranks."""
    return cross_entropy(scale * image @ _gather_with_grad(text).T, _local_labels(image))


def clip_loss(image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
    """Compute open_clip's loss with ``local_loss=True, gather_with_grad=True``, in one gather."""
    labels = _local_labels(image)
    images, texts = _gather_with_grad(torch.cat([image, text], dim=1)).chunk(2, dim=1)
    image_loss = cross_entropy(scale * image @ texts.T, labels)
    text_loss = cross_entropy(scale * text @ images.T, labels)
    return (image_loss + text_loss) / 2


def clip_loss_with_shared_logits(image: Tensor, text: Tensor, scale: Tensor) -> Tensor:
    """Compute :func:`clip_loss` with half as many matmuls, at the cost of a second gather.

    Each text's logits are a column of the image logit matrix, which is sharded by rows across
    ranks.
    """
    labels = _local_labels(image)
    logits = (scale * image @ _gather_with_grad(text).T).float()
    lse_by_rank = _gather_with_grad(logits.logsumexp(0, keepdim=True))
    positives = logits.diagonal(dist.get_rank() * len(image))
    text_loss = (lse_by_rank[:, labels].logsumexp(0) - positives).mean()
    return (cross_entropy(logits, labels) + text_loss) / 2


def siglip_loss(image: Tensor, text: Tensor, scale: Tensor, bias: Tensor) -> Tensor:
    """Compute the sigmoid loss of the local images against the texts from all ranks."""
    logits = scale * image @ _gather_with_grad(text).T + bias
    logits.diagonal(dist.get_rank() * len(image)).neg_()
    total: Tensor = softplus(logits).sum()
    return total / len(image)
