"""Attention kernels that expose the log-sum-exp (``lse``) of the scores.

``forward`` takes ``(query, key, value)`` with equal numbers of heads and returns ``(output, lse)``.
``backward`` takes ``(grad_output, query, key, value, output, lse)``, where ``output`` and ``lse``
may be the result of attending to more keys, and returns the gradients of query, key and value.
All kernels use memory linear in the sequence length.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor
from torch.backends import cuda
from torch.nn.functional import pad

from ..utils.torch_internals import sdpa_operators

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

_QUERY_CHUNK = 128  # The unfused kernel materializes the scores of this many queries at a time.
_LSE_ALIGNMENT = 32  # CUDA's memory-efficient kernel pads lse to a multiple of this length.


class Kernel(NamedTuple):
    """A forward function and its backward. Both take ``is_causal`` and ``scale`` by keyword.

    With ``upcast``, fp16 and bf16 inputs are converted to float32 first. Otherwise the kernel
    rounds the results of each tile to their dtype, which loses accuracy where tiles cancel.
    """

    forward: Callable[..., Sequence[Tensor]]
    backward: Callable[..., Sequence[Tensor]]
    upcast: bool = False


def select_kernel(query: Tensor, key: Tensor, value: Tensor) -> Kernel:
    """Return a fused kernel if one supports the inputs, and the unfused kernel otherwise."""
    if query.is_cpu and query.size(3) == value.size(3):
        forward, backward = sdpa_operators("cpu")
        return Kernel(forward, partial(backward, dropout_p=0.0), upcast=True)
    if query.is_cuda:
        params = cuda.SDPAParams(query.narrow(1, 0, key.size(1)), key, value, None, 0, False, False)  # noqa: FBT003
        # Unlike scaled_dot_product_attention, the flash operator does not pad the head dimension.
        if query.size(3) % 8 == 0 and cuda.can_use_flash_attention(params):
            return Kernel(_flash_forward, _flash_backward)
        if cuda.can_use_efficient_attention(params):
            return Kernel(_efficient_forward, _efficient_backward)
    return Kernel(_unfused_forward, _unfused_backward, upcast=True)


def _flash_forward(*qkv: Tensor, is_causal: bool, scale: float) -> Sequence[Tensor]:
    forward, _ = sdpa_operators("flash")
    return forward(*qkv, is_causal=is_causal, scale=scale)[:2]


def _flash_backward(*tensors: Tensor, is_causal: bool, scale: float) -> Sequence[Tensor]:
    _, backward = sdpa_operators("flash")
    _, query, key, *_ = tensors
    rng_state = query.new_empty(2, dtype=torch.uint64)  # Its value matters only with dropout.
    return backward(
        *tensors,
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


def _efficient_forward(*qkv: Tensor, is_causal: bool, scale: float) -> Sequence[Tensor]:
    forward, _ = sdpa_operators("efficient")
    output, lse, *_ = forward(*qkv, None, compute_log_sumexp=True, is_causal=is_causal, scale=scale)
    return output, lse.narrow(2, 0, output.size(2))


def _efficient_backward(*tensors: Tensor, is_causal: bool, scale: float) -> Sequence[Tensor]:
    _, backward = sdpa_operators("efficient")
    *inputs, output, lse = tensors
    if torch.version.hip is None:
        lse = pad(lse, (0, -lse.size(2) % _LSE_ALIGNMENT), value=torch.inf)
    seed = torch.zeros((), dtype=torch.int64, device="cpu")  # Its value matters only with dropout.
    return backward(
        *inputs,
        attn_bias=None,
        out=output.transpose(1, 2).contiguous().transpose(1, 2),  # The kernel assumes this layout.
        logsumexp=lse,
        philox_seed=seed,
        philox_offset=seed,
        dropout_p=0.0,
        grad_input_mask=[True, True, True, False],
        is_causal=is_causal,
        scale=scale,
    )[:3]


def _unfused_forward(*qkv: Tensor, is_causal: bool, scale: float) -> Sequence[Tensor]:
    query, key, value = qkv
    outputs, lses = [], []
    for _, scores in _chunked_scores(query * scale, key, is_causal=is_causal):
        outputs.append(scores.softmax(3) @ value)
        lses.append(scores.logsumexp(3))
    return torch.cat(outputs, 2), torch.cat(lses, 2)


def _unfused_backward(*tensors: Tensor, is_causal: bool, scale: float) -> Sequence[Tensor]:
    grad, query, key, value, output, lse = tensors
    grad_query, grad_key, grad_value = (torch.zeros_like(x) for x in (query, key, value))
    delta = (grad * output).sum(3, keepdim=True)
    for rows, scores in _chunked_scores(query * scale, key, is_causal=is_causal):
        weights = (scores - lse[:, :, rows, None]).exp()
        grad_scores = weights * (grad[:, :, rows] @ value.mT - delta[:, :, rows]) * scale
        grad_query[:, :, rows] = grad_scores @ key
        grad_key += grad_scores.mT @ query[:, :, rows]
        grad_value += weights.mT @ grad[:, :, rows]
    return grad_query, grad_key, grad_value


def _chunked_scores(
    query: Tensor, key: Tensor, *, is_causal: bool
) -> Iterator[tuple[slice, Tensor]]:
    """Yield chunks of query indices, each with its attention scores against all keys."""
    for start in range(0, query.size(2), _QUERY_CHUNK):
        rows = slice(start, start + _QUERY_CHUNK)
        scores = query[:, :, rows] @ key.mT
        if is_causal:
            future = scores.new_ones(scores.shape[2:], dtype=torch.bool).triu(start + 1)
            scores.masked_fill_(future, -torch.inf)
        yield rows, scores
