"""Inputs, references and checks for the tests of ``ring_attention``."""

from __future__ import annotations

import re
from collections import Counter
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import scaled_dot_product_attention
from torch.utils._python_dispatch import TorchDispatchMode

from collectives import Adapter, Exchange, Ring
from collectives.nn import ring_attention, zigzag
from collectives.testing import simulate

SIZES = [1, 2, 3, 5]
WITHOUT_CUDNN = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]


def make_inputs(seq_len: int, kv_heads: int = 4, value_dim: int = 8) -> list[Tensor]:
    """Return query, key, value and the gradient of the output."""
    generator = torch.Generator().manual_seed(seq_len)
    return [
        torch.randn(2, heads, seq_len, dim, dtype=torch.float64, generator=generator)
        for heads, dim in [(4, 8), (kv_heads, 8), (kv_heads, value_dim), (4, value_dim)]
    ]


def output_and_grads(attend: Any, inputs: list[Tensor]) -> list[Tensor]:
    qkv = [x.clone().requires_grad_() for x in inputs[:3]]
    output = attend(*qkv)
    return [output.detach(), *torch.autograd.grad(output, qkv, inputs[3])]


def dense_mask(seq_len: int, document_ids: Tensor | None = None, **options: Any) -> Tensor:
    distance = torch.arange(seq_len)[:, None] - torch.arange(seq_len)
    mask = distance.abs() < (options.get("window_size") or seq_len)
    if options.get("is_causal"):
        mask &= distance >= 0
    if document_ids is not None:
        same = document_ids[:, :, None] == document_ids[:, None]
        mask = mask & same & (document_ids[:, None] >= 0)
    return mask.expand(2 if document_ids is None else -1, seq_len, seq_len)


def shard_positions(seq_len: int, size: int, **options: Any) -> list[Tensor]:
    if options.get("zigzag"):
        return [zigzag(torch.arange(seq_len), rank, size, dim=0) for rank in range(size)]
    return list(torch.arange(seq_len).tensor_split(size))


def run_reference(inputs: list[Tensor], scale: float | None = None, **options: Any) -> list[Tensor]:
    mask = dense_mask(inputs[0].size(2), **options)[:, None]
    attend = partial(scaled_dot_product_attention, attn_mask=mask, scale=scale, enable_gqa=True)
    return output_and_grads(attend, inputs)


def run_sharded(
    size: int, inputs: list[Tensor], document_ids: Tensor | None = None, **options: Any
) -> list[Tensor]:
    seq_len = inputs[0].size(2)
    positions = shard_positions(seq_len, size, **options)
    if seq_len % (2 * size) == 0:
        options["shapes"] = "same"

    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(Ring, adapter)
        local = positions[exchange.rank]
        ids = None if document_ids is None else document_ids[:, local]
        attend = partial(ring_attention, exchange=exchange, document_ids=ids, **options)
        return output_and_grads(attend, [x[:, :, local] for x in inputs])

    shards = zip(*simulate(size, program), strict=True)
    return [torch.cat(x, 2)[:, :, torch.cat(positions).argsort()] for x in shards]


class OperatorCounter(TorchDispatchMode):
    """Counts the calls of each operator. Self-checks hide from it."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.counts = Counter[str]()

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.counts[func.overloadpacket.__name__] += 1
        return func(*args, **kwargs or {})

    def backward_kernels(self) -> Counter[str]:
        kernels = Counter[str]()
        for name, count in self.counts.items():
            if match := re.fullmatch(r"_scaled_dot_product_(\w+)_attention_backward", name):
                kernels[match[1]] = count
            elif name == "_flash_attention_backward":
                kernels["packed"] = count
        return kernels


def cuda_inputs(
    dtype: torch.dtype, seq_len: int, head_dim: int = 16, value_dim: int = 16, batch_size: int = 2
) -> list[Tensor]:
    """Return query, key, value and a gradient that are equal on all ranks, still on the CPU."""
    generator = torch.Generator().manual_seed(seq_len)
    shapes = [(4, head_dim), (2, head_dim), (2, value_dim), (4, value_dim)]
    return [
        torch.randn(batch_size, heads, seq_len, dim, generator=generator).to(dtype)
        for heads, dim in shapes
    ]


def as_in_models(x: Tensor) -> Tensor:
    """Models compute the heads in the layout (batch, seq_len, heads, head_dim)."""
    return x.transpose(1, 2).contiguous().transpose(1, 2)


def check_on_cuda(
    exchange: Exchange, inputs: list[Tensor], *, layouts: Any = (as_in_models,) * 4, **options: Any
) -> OperatorCounter:
    """Compare with float64 on the CPU, and return the operators that were used."""
    expected = run_reference([x.double() for x in inputs], **options)
    local = shard_positions(inputs[0].size(2), exchange.size, **options)[exchange.rank]
    if "document_ids" in options:
        options["document_ids"] = options["document_ids"][:, local]
    shards = [layout(x[:, :, local].cuda()) for layout, x in zip(layouts, inputs, strict=True)]
    attend = partial(ring_attention, exchange=exchange, **options)
    operators = OperatorCounter()
    with operators:
        found = output_and_grads(attend, shards)
    tolerance = max(1e-5, 3 * torch.finfo(inputs[0].dtype).eps)
    for actual, whole in zip(found, expected, strict=True):
        assert actual.dtype == inputs[0].dtype
        assert (actual.cpu() - whole[:, :, local]).norm() <= tolerance * whole.norm() + 1e-4, (
            options
        )
    return operators


def prefer_cudnn() -> Any:
    """Choose as SDPA does on an H100."""
    return sdpa_kernel([SDPBackend.CUDNN_ATTENTION, *WITHOUT_CUDNN], set_priority=True)


def require_ampere() -> None:
    if torch.cuda.get_device_capability() < (8, 0):
        pytest.skip("flash attention and cuDNN's need compute capability 8.0")


CAUSAL: dict[str, Any] = {"is_causal": True, "zigzag": True}
