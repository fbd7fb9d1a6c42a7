"""Selects the attention kernel for a set of inputs."""

from __future__ import annotations

from functools import partial
from itertools import chain

import torch
from torch import Tensor
from torch.backends import cuda, cudnn
from torch.nn.attention import SDPBackend

from .._utils.capture import is_capturing
from .._utils.torch_internals import sdpa_backend
from ._attention_calls import Schedule, plan_calls
from ._attention_checks import compare_dense, compare_packed, passes_check
from ._attention_kernels import CPU_FLASH, CUDNN, EFFICIENT, FLASH, UNFUSED, Kernel
from ._attention_tiles import MaskPattern

# In zigzag order, a tile can be half a shard. cuDNN rejects tiles with only one key, and can return
# NaN for tiles with only one query (https://github.com/NVIDIA/cudnn-frontend/issues/1072).
_MIN_CUDNN_LENGTH = 4
# On Hopper, earlier versions of cuDNN can return a NaN query gradient for an unmasked tile with 64
# modulo 128 keys (https://github.com/pytorch/pytorch/issues/196678).
_CUDNN_WITHOUT_NAN = 92600
_TEST_WINDOW = 37  # Shorter than one of the self-check's sequences, and longer than the other.


def plan_kernels(
    pattern: MaskPattern, query: Tensor, key: Tensor, value: Tensor
) -> tuple[Kernel, Schedule]:
    """Return the kernel to use for a mask, and its calls. This doesn't read the tensors' values."""
    has_one_tile_per_hop = pattern.documents is None and pattern.window_size is None
    # cuDNN compiles a plan for each new shape, and with documents, tile shapes change on every
    # step.
    allows_cudnn = has_one_tile_per_hop and _suits_cudnn(pattern, query)
    kernel = select_kernel(query, key, value, allows_cudnn=allows_cudnn)
    stream = None
    if not has_one_tile_per_hop and _can_pack(kernel, query, key, value):
        stream = torch.cuda.current_stream(query.device)
        if pattern.window_size is not None:
            compare = partial(compare_packed, window_size=_TEST_WINDOW)
            works = passes_check("sliding-window flash attention", compare, query, key, value)
            pattern = pattern._replace(has_window_kernel=works)
    return kernel, plan_calls(pattern, len(query), stream)


def select_kernel(query: Tensor, key: Tensor, value: Tensor, *, allows_cudnn: bool) -> Kernel:
    """Return the kernel that SDPA would choose, or the next best if it fails its self-check."""
    has_one_head_dim = query.size(3) == value.size(3)
    if query.is_cpu and has_one_head_dim:
        return CPU_FLASH
    is_empty = not query.numel() or not key.numel()
    if not query.is_cuda or is_empty:
        return UNFUSED
    if torch.is_grad_enabled() and not query.requires_grad:
        # PyTorch only checks that a kernel has a backward pass if an input requires grad. Even if
        # none of ours does, we may have to compute the gradients of other ranks' keys and values.
        query = query.detach().requires_grad_()
    for kernel in _cuda_candidates(query, key, value, allows_cudnn=allows_cudnn):
        compare = partial(compare_dense, kernel)
        if passes_check(kernel.name, compare, query, key, value):
            return kernel
    return UNFUSED


def _suits_cudnn(pattern: MaskPattern, query: Tensor) -> bool:
    """Return whether cuDNN can compute all the tiles for a mask without documents or a window."""
    if not query.is_cuda or min(query.size(2), *pattern.lengths) < _MIN_CUDNN_LENGTH:
        return False
    # A tile has the tokens of an entire shard, or of one of its segments.
    counts = [*pattern.lengths, *map(len, chain(*pattern.shards))]
    risks_nan = any(count % 128 == 64 for count in counts)
    return min(counts) > 1 and (not risks_nan or (cudnn.version() or 0) >= _CUDNN_WITHOUT_NAN)


def _can_pack(kernel: Kernel, query: Tensor, key: Tensor, value: Tensor) -> bool:
    """Return whether ``packed_kernel`` can be used alongside ``kernel``."""
    if kernel is not FLASH:
        return False
    if is_capturing():  # Replaying the CUDA graph would read indices that were already freed.
        return False
    return passes_check("variable-length flash attention", compare_packed, query, key, value)


def _cuda_candidates(
    query: Tensor, key: Tensor, value: Tensor, *, allows_cudnn: bool
) -> list[Kernel]:
    """Return the enabled fused kernels that support these inputs, starting with SDPA's choice."""
    grouped = _sdpa_params(query, key, value, enable_gqa=True)
    # We repeat the key heads for the memory-efficient kernel, so check whether it supports these
    # inputs with the same number of query and key heads.
    one_query_per_key = query.narrow(dim=1, start=0, length=key.size(1))
    repeated = _sdpa_params(one_query_per_key, key, value, enable_gqa=False)
    candidates = {}
    if cuda.can_use_flash_attention(grouped):
        candidates[SDPBackend.FLASH_ATTENTION] = FLASH
    if cuda.can_use_efficient_attention(repeated):
        candidates[SDPBackend.EFFICIENT_ATTENTION] = EFFICIENT
    if allows_cudnn and cuda.can_use_cudnn_attention(grouped):
        candidates[SDPBackend.CUDNN_ATTENTION] = CUDNN
    # With no usable backend, asking SDPA for its choice would raise an error.
    if len(candidates) < 2:
        return list(candidates.values())

    preferred = sdpa_backend(query, key, value)
    backends = sorted(candidates, key=lambda backend: backend != preferred)
    return [candidates[backend] for backend in backends]


def _sdpa_params(query: Tensor, key: Tensor, value: Tensor, *, enable_gqa: bool) -> cuda.SDPAParams:
    mask = None
    dropout_p = 0.0
    is_causal = False
    return cuda.SDPAParams(query, key, value, mask, dropout_p, is_causal, enable_gqa)
