"""Attention kernels that expose the log-sum-exp (``lse``) of the scores.

``forward`` takes ``(query, key, value)`` and returns ``(output, lse)``. Keys and values may have
fewer heads than the query. ``backward`` takes ``(grad_output, query, key, value, output, lse)`` and
returns the query, key and value gradients. The ``output`` and ``lse`` that it receives may come
from attending to more keys than the ones in this call. Every kernel's memory use is linear in the
sequence length. Tensors have shape ``(batch_size, heads, seq_len, head_dim)``, except for ``lse``,
which has no ``head_dim`` dimension.

PyTorch has no public function that accepts a merged ``output`` and ``lse``, so we directly call the
operators behind ``scaled_dot_product_attention``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from .._utils.capture import upload
from .._utils.torch_internals import sdpa_operators

type Tensors = Sequence[Tensor]
type KernelFunction = Callable[..., Tensors]


ALIGNMENT = 16  # In bytes. CUDA's fused kernels load this much at a time.
_QUERY_CHUNK = 128  # The unfused kernel materializes the scores of this many queries at a time.
_LSE_ALIGNMENT = 32  # CUDA's memory-efficient kernel pads lse to a multiple of this length.


class Kernel(NamedTuple):
    """A kernel's forward and backward functions. Both take ``is_causal`` and ``scale`` keywords.

    If ``upcast`` is set, fp16 and bf16 inputs are converted to float32 first. Otherwise, the kernel
    rounds each tile's results to the input dtype, which loses accuracy when contributions from
    different tiles cancel out.
    """

    name: str
    forward: KernelFunction
    backward: KernelFunction
    upcast: bool = False


class PackedLengths(NamedTuple):
    """Describes sequences that are concatenated into a batch of size one.

    Attributes:
        query_bounds: The index of each sequence's first query, followed by the total query count.
        key_bounds: Like ``query_bounds``, but for the keys.
        max_queries: An upper bound on the number of queries per sequence.
        max_keys: An upper bound on the number of keys per sequence.
    """

    query_bounds: Tensor
    key_bounds: Tensor
    max_queries: int
    max_keys: int

    @staticmethod
    def on_device(
        queries: Sequence[int], keys: Sequence[int], device: torch.device
    ) -> PackedLengths:
        """Copy the sequence lengths to a device without a host sync."""
        query_bounds = [0, *accumulate(queries)]
        key_bounds = [0, *accumulate(keys)]
        table = torch.tensor([query_bounds, key_bounds], dtype=torch.int32, device="cpu")
        bounds = upload(table, device)
        # If max_queries is 1, the kernel takes a special decoding path that rearranges the heads.
        max_queries = max(*queries, 2)
        return PackedLengths(
            query_bounds=bounds[0],
            key_bounds=bounds[1],
            max_queries=max_queries,
            max_keys=max(keys),
        )


def packed_kernel(lengths: PackedLengths, window_size: int | None = None) -> Kernel:
    """Return a kernel in which each query attends only to keys in the same sequence.

    With a ``window_size``, each sequence must have as many queries as keys.
    """
    forward = partial(_packed_forward, lengths, window_size)
    backward = partial(_packed_backward, lengths, window_size)
    return Kernel("variable-length flash attention", forward, backward)


# ---- flash attention -----------------------------------------------------------------------------


def _cpu_forward(*qkv: Tensor, is_causal: bool, scale: float) -> Tensors:
    forward, _ = sdpa_operators("cpu")
    return forward(*qkv, is_causal=is_causal, scale=scale)


def _cpu_backward(*tensors: Tensor, is_causal: bool, scale: float) -> Tensors:
    _, backward = sdpa_operators("cpu")
    return backward(*tensors, dropout_p=0.0, is_causal=is_causal, scale=scale)


def _flash_forward(*qkv: Tensor, is_causal: bool, scale: float) -> Tensors:
    forward, _ = sdpa_operators("flash")
    output, lse, *_ = forward(*qkv, is_causal=is_causal, scale=scale)
    return output, lse


def _flash_backward(
    grad: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    output: Tensor,
    lse: Tensor,
    *,
    is_causal: bool,
    scale: float,
) -> Tensors:
    _, backward = sdpa_operators("flash")
    rng_state = query.new_empty(2, dtype=torch.uint64)  # Only used for dropout.
    return backward(
        grad,
        query,
        key,
        value,
        output,
        lse,
        cum_seq_q=None,
        cum_seq_k=None,
        max_q=query.size(2),
        max_k=key.size(2),
        dropout_p=0.0,
        is_causal=is_causal,
        philox_seed=rng_state,
        philox_offset=rng_state.new_empty(()),
        scale=scale,
    )


def _packed_forward(
    lengths: PackedLengths, window_size: int | None, *qkv: Tensor, is_causal: bool, scale: float
) -> Tensors:
    forward, _ = sdpa_operators("packed")
    output, lse, *_ = forward(
        *[tokens_first(x) for x in qkv],
        *lengths,
        dropout_p=0.0,
        is_causal=is_causal,
        return_debug_mask=False,
        scale=scale,
        **_window_options(window_size, is_causal=is_causal),
    )
    return as_batch(output), lse.unsqueeze(0)


def _packed_backward(
    lengths: PackedLengths, window_size: int | None, *tensors: Tensor, is_causal: bool, scale: float
) -> Tensors:
    _, backward = sdpa_operators("packed")
    *inputs, lse = tensors
    rng_state = lse.new_empty(2, dtype=torch.uint64)  # Only used for dropout.
    grads = backward(
        *[tokens_first(x) for x in inputs],
        lse.squeeze(0),
        *lengths,
        dropout_p=0.0,
        is_causal=is_causal,
        rng_state=rng_state,
        unused=rng_state.new_empty(()),
        scale=scale,
        **_window_options(window_size, is_causal=is_causal),
    )
    return [as_batch(grad) for grad in grads]


def _window_options(window_size: int | None, *, is_causal: bool) -> dict[str, int]:
    if window_size is None:
        return {}
    others = window_size - 1  # Flash attention doesn't count the token itself.
    return {"window_size_left": others, "window_size_right": 0 if is_causal else others}


def tokens_first(x: Tensor) -> Tensor:
    """View ``(1, heads, tokens, head_dim)`` as ``(tokens, heads, head_dim)``."""
    return x.squeeze(0).transpose(0, 1)


def as_batch(x: Tensor) -> Tensor:
    """Undo :func:`tokens_first`."""
    return x.transpose(0, 1).unsqueeze(0)


# ---- cuDNN ---------------------------------------------------------------------------------------


def _cudnn_forward(*qkv: Tensor, is_causal: bool, scale: float) -> Tensors:
    forward, _ = sdpa_operators("cudnn")
    output, lse, *_ = forward(
        *qkv, attn_bias=None, compute_log_sumexp=True, is_causal=is_causal, scale=scale
    )
    return output, lse.squeeze(3)


def _cudnn_backward(
    grad: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    output: Tensor,
    lse: Tensor,
    *,
    is_causal: bool,
    scale: float,
) -> Tensors:
    _, backward = sdpa_operators("cudnn")
    seed = query.new_empty((), dtype=torch.int64)  # Only used for dropout.
    if lse.storage_offset() * lse.itemsize % ALIGNMENT:  # With one head, a tile's lse is a view.
        lse = lse.clone()
    # PyTorch caches cuDNN plans by the query, key and value strides, but a plan also hard-codes the
    # strides of the output and its gradient. To match the cached plan, we derive their layout from
    # the query's.
    return backward(
        grad_out=_dense_like(grad, query),
        query=query,
        key=key,
        value=value,
        out=_dense_like(output, query),
        logsumexp=lse.unsqueeze(3),
        philox_seed=seed,
        philox_offset=seed,
        attn_bias=None,
        cum_seq_q=None,
        cum_seq_k=None,
        max_q=query.size(2),
        max_k=key.size(2),
        dropout_p=0.0,
        is_causal=is_causal,
        scale=scale,
    )


def _dense_like(x: Tensor, like: Tensor) -> Tensor:
    """Return ``x`` densely packed, with its dimensions in the same memory order as ``like``."""
    outer_dims = sorted(range(3), key=like.stride, reverse=True)
    memory_order = (*outer_dims, 3)
    dense = x.permute(memory_order).contiguous()
    return dense.movedim((0, 1, 2, 3), memory_order)  # Undo the permutation.


# ---- kernels that need one key head per query head -----------------------------------------------


def _efficient_forward(*qkv: Tensor, is_causal: bool, scale: float) -> Tensors:
    forward, _ = sdpa_operators("efficient")
    output, lse, *_ = forward(
        *qkv, attn_bias=None, compute_log_sumexp=True, is_causal=is_causal, scale=scale
    )
    num_queries = output.size(2)
    return output, lse.narrow(dim=2, start=0, length=num_queries)


def _efficient_backward(
    grad: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    output: Tensor,
    lse: Tensor,
    *,
    is_causal: bool,
    scale: float,
) -> Tensors:
    _, backward = sdpa_operators("efficient")
    if torch.version.hip is None:
        missing = -lse.size(2) % _LSE_ALIGNMENT
        lse = pad(lse, (0, missing), value=torch.inf)
    seed = torch.zeros((), dtype=torch.int64, device="cpu")  # Only used for dropout.
    # The kernel assumes that the output is stored as (batch_size, seq_len, heads, head_dim).
    output = output.transpose(1, 2).contiguous().transpose(1, 2)
    *grads, _grad_bias = backward(
        grad,
        query,
        key,
        value,
        attn_bias=None,
        out=output,
        logsumexp=lse,
        philox_seed=seed,
        philox_offset=seed,
        dropout_p=0.0,
        grad_input_mask=[True, True, True, False],
        is_causal=is_causal,
        scale=scale,
    )
    return grads


def _unfused_forward(
    query: Tensor, key: Tensor, value: Tensor, *, scale: float, **mask: Any
) -> Tensors:
    outputs = []
    lses = []
    for _, scores in _chunked_scores(query * scale, key, **mask):
        outputs.append(scores.softmax(dim=3) @ value)
        lses.append(scores.logsumexp(dim=3))
    output = torch.cat(outputs, dim=2)
    lse = torch.cat(lses, dim=2)
    return output, lse


def _unfused_backward(
    grad: Tensor,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    output: Tensor,
    lse: Tensor,
    *,
    scale: float,
    **mask: Any,
) -> Tensors:
    grad_query = torch.zeros_like(query)
    grad_key = torch.zeros_like(key)
    grad_value = torch.zeros_like(value)
    # Softmax's backward subtracts the weighted mean of grad_weights over all keys, including the
    # keys in other tiles. That mean is equal to grad @ output.
    mean_grad_weight = (grad * output).sum(dim=3, keepdim=True)
    for rows, scores in _chunked_scores(query * scale, key, **mask):
        rows_query = query[:, :, rows]
        rows_grad = grad[:, :, rows]
        rows_lse = lse[:, :, rows, None]
        rows_mean = mean_grad_weight[:, :, rows]

        weights = (scores - rows_lse).exp()
        grad_weights = rows_grad @ value.mT
        grad_scores = weights * (grad_weights - rows_mean) * scale
        grad_query[:, :, rows] = grad_scores @ key
        grad_key += grad_scores.mT @ rows_query
        grad_value += weights.mT @ rows_grad
    return grad_query, grad_key, grad_value


def _chunked_scores(
    query: Tensor, key: Tensor, *, is_causal: bool, window_size: int | None = None
) -> Iterator[tuple[slice, Tensor]]:
    """Yield a slice for each chunk of queries, along with the chunk's scores against all keys."""
    for start in range(0, query.size(2), _QUERY_CHUNK):
        rows = slice(start, start + _QUERY_CHUNK)
        scores = query[:, :, rows] @ key.mT
        if is_causal:
            future = scores.new_ones(scores.shape[2:], dtype=torch.bool)
            future = future.triu(diagonal=start + 1)  # Row i of the chunk is query start + i.
            scores.masked_fill_(future, -torch.inf)
        if window_size is not None:  # Only the self-check needs this.
            inside = scores.new_ones(scores.shape[2:], dtype=torch.bool)
            inside = inside.tril(start + window_size - 1).triu(start - window_size + 1)
            scores.masked_fill_(~inside, -torch.inf)
        yield rows, scores


def _repeating_heads(kernel: Kernel) -> Kernel:
    """Add grouped-query support to a kernel by repeating its key and value heads."""

    def forward(query: Tensor, key: Tensor, value: Tensor, **options: object) -> Tensors:
        heads = query.size(1)
        key = _repeat_heads(key, heads)
        value = _repeat_heads(value, heads)
        return kernel.forward(query, key, value, **options)

    def backward(*tensors: Tensor, **options: object) -> Tensors:
        grad, query, key, value, output, lse = tensors
        heads = query.size(1)
        key_heads = key.size(1)
        # Pass the repeated heads as temporaries, so they're freed before we sum their gradients.
        grad_query, grad_key, grad_value = kernel.backward(
            grad,
            query,
            _repeat_heads(key, heads),
            _repeat_heads(value, heads),
            output,
            lse,
            **options,
        )
        grad_key = _sum_repeated_heads(grad_key, key_heads)
        grad_value = _sum_repeated_heads(grad_value, key_heads)
        return grad_query, grad_key, grad_value

    return kernel._replace(forward=forward, backward=backward)


def _repeat_heads(x: Tensor, heads: int) -> Tensor:
    """Repeat each head to get ``heads`` in total. With ``heads=4``, a, b becomes a, a, b, b."""
    if x.size(1) == heads:
        return x
    copies = heads // x.size(1)
    return x.repeat_interleave(copies, dim=1)


def _sum_repeated_heads(grad: Tensor, heads: int) -> Tensor:
    """Sum the repeated heads' gradients into the ``heads`` original heads, in at least float32."""
    if grad.size(1) == heads:
        return grad
    by_head = torch.unflatten(grad, dim=1, sizes=(heads, -1))
    dtype = torch.promote_types(grad.dtype, torch.float32)
    return by_head.sum(dim=2, dtype=dtype)


CPU_FLASH = Kernel("flash attention for CPUs", _cpu_forward, _cpu_backward, upcast=True)
FLASH = Kernel("flash attention", _flash_forward, _flash_backward)
CUDNN = Kernel("cuDNN attention", _cudnn_forward, _cudnn_backward)
EFFICIENT = _repeating_heads(
    Kernel("memory-efficient attention", _efficient_forward, _efficient_backward)
)
UNFUSED = _repeating_heads(
    Kernel("unfused attention", _unfused_forward, _unfused_backward, upcast=True)
)
