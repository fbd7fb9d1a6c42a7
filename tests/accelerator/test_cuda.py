"""Tests that require real GPUs: streams, fused kernels and the caching allocator."""

from __future__ import annotations

import pytest
import torch
from torch.nn.functional import scaled_dot_product_attention

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.nn import ring_attention
from tests.support import accelerator



@accelerator.ranks(max(1, torch.cuda.device_count()))
def test_exchange_waits_for_the_current_stream_on_all_gpus(rank: int, world_size: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    with torch.cuda.stream(torch.cuda.Stream()):
        for value in range(3):
            x = torch.empty(1 << 22, device=ring.device)
            torch.cuda._sleep(50_000_000)  # The host reaches the exchange before x is written.
            x.fill_(rank + value)
            assert (ring.shift(x) == (rank - 1) % world_size + value).all()


@pytest.mark.parametrize("dtype", [torch.float16, torch.float32], ids=["flash", "efficient"])
@pytest.mark.parametrize("is_causal", [False, True])
@accelerator.ranks(1, 2)
def test_fused_attention_kernels(
    rank: int, world_size: int, is_causal: bool, dtype: torch.dtype
) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    whole = torch.randn(3, 2, 4, 100 * world_size, 64).to(ring.device, dtype).requires_grad_()
    expected = scaled_dot_product_attention(whole[0], whole[1], whole[2], is_causal=is_causal)
    (gradient,) = torch.autograd.grad(expected.float().square().sum(), whole)

    shard = whole.detach().chunk(world_size, -2)[rank].requires_grad_()
    found = ring_attention(shard[0], shard[1], shard[2], ring, is_causal=is_causal)
    ring.join(found.float().square().sum()).backward()
    shards = [x.chunk(world_size, -2)[rank] for x in (expected, gradient)]
    torch.testing.assert_close([found, shard.grad], shards, rtol=0.02, atol=0.02)


@accelerator.ranks(1, 2)
def test_device_memory_does_not_grow() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    x = torch.ones(1 << 20, device=ring.device, requires_grad=True)
    allocated = []
    for _ in range(200):
        ring.join(ring.shift(x).sum()).backward()
        torch.cuda.synchronize()
        allocated.append(torch.cuda.memory_allocated())
    assert min(allocated[-20:]) <= max(allocated[:20])
