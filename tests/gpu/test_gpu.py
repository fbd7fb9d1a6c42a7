"""What only a GPU can show. Run it on a machine with one NVIDIA GPU: ``pytest -m gpu tests/gpu``.

On one GPU every message over NCCL is one to itself, which it allows inside a batch. Over gloo
several ranks share the GPU.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from collectives.transport.process_group import ProcessGroupTransport
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.nn import ring_attention
from collectives.transport import Message
from tests.support.operations import OPERATIONS, example, reference, weights

NO_GPU = not torch.cuda.is_available()
pytestmark = [pytest.mark.gpu, pytest.mark.skipif(NO_GPU, reason="needs an NVIDIA GPU")]
T = timedelta(seconds=30)


@pytest.mark.ranks(1, backend="nccl", timeout=120)
def test_every_operation_on_a_gpu() -> None:
    check_every_operation(Exchange(Ring, RawDDPAdapter()))


@pytest.mark.filterwarnings("ignore:.*NCCL is faster")
@pytest.mark.parametrize("same_host", ["on", "off"])
@pytest.mark.ranks(2, 3, timeout=300)
def test_ranks_share_a_gpu_over_gloo(same_host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLLECTIVES_SAME_HOST", same_host)
    ring = Exchange(Ring, RawDDPAdapter(device="cuda"))
    check_every_operation(ring)
    x = torch.zeros(1 << 20, device="cuda")
    torch.cuda._sleep(50_000_000)  # what is sent is written late
    x.fill_(ring.rank)
    assert bool((ring.shift(x) == (ring.rank - 1) % ring.size).all())


def check_every_operation(ring: Exchange) -> None:
    """Values and gradients are those of one process on the CPU."""
    assert ring.device.type == "cuda"
    for name, operation in OPERATIONS.items():
        _, results, gradients = reference(operation, ring.size)
        x = example(ring.rank, ring.size).cuda().requires_grad_()
        y = operation.call(ring, x)
        ring.join((weights(y.cpu()).cuda() * y).sum()).backward()
        assert x.grad is not None
        assert torch.allclose(y.cpu(), results[ring.rank]), name
        assert torch.allclose(x.grad.cpu(), gradients[ring.rank]), name


def to_itself(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Send tensors over NCCL from this rank to itself, in one exchange."""
    assert dist.group.WORLD is not None
    transport = ProcessGroupTransport(dist.group.WORLD, torch.device("cuda", 0))
    transport.open(30)
    arrived = [torch.empty_like(x) for x in tensors]
    messages = [Message(x, 0, 0, receive=True) for x in arrived]
    messages += [Message(x, 0, 0, receive=False) for x in tensors]
    for work in transport.post(messages, "to itself"):
        work.wait(T)
    return arrived


@pytest.mark.ranks(1, backend="nccl", timeout=120)
def test_messages_match_by_their_order_over_nccl() -> None:
    """600 messages: more than NCCL takes in one batch."""
    torch.cuda.set_device(0)
    sent = [torch.full((1 + i % 7,), float(i), device="cuda") for i in range(300)]
    assert all(torch.equal(a, b) for a, b in zip(to_itself(sent), sent, strict=True))


@pytest.mark.ranks(1, backend="nccl", timeout=120)
def test_a_wait_holds_up_the_stream_and_not_the_host() -> None:
    torch.cuda.set_device(0)
    side = torch.cuda.Stream()
    sent = torch.zeros(1 << 22, device="cuda")
    with torch.cuda.stream(side):
        torch.cuda._sleep(50_000_000)  # what is sent is written late, on this stream
        sent.fill_(3)
        total = to_itself([sent])[0].sum()
    torch.cuda.current_stream().wait_stream(side)
    assert total.item() == 3 * (1 << 22)


@pytest.mark.ranks(1, backend="nccl", timeout=300)
def test_compiled_on_a_gpu() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    x = torch.ones(4, device="cuda", requires_grad=True)
    compiled = torch.compile(lambda x: ring.join((ring.shift(x.sin()) * x).sum()), fullgraph=True)
    compiled(x).backward()
    assert x.grad is not None
    assert torch.allclose(x.grad, x.cos() * x + x.sin())


@pytest.mark.ranks(1, backend="nccl", timeout=120)
@pytest.mark.parametrize("causal", [False, True])
def test_ring_attention_by_the_flash_kernels(causal: bool) -> None:
    ring, generator = Exchange(Ring, RawDDPAdapter()), torch.Generator("cuda").manual_seed(0)
    x = torch.randn(3, 2, 4, 100, 64, device="cuda", generator=generator).bfloat16()
    q, k, v = x.requires_grad_()
    found, expected = [
        (y.detach(), *torch.autograd.grad(y.float().square().sum(), x))
        for y in (
            ring_attention(q, k, v, ring, is_causal=causal),
            scaled_dot_product_attention(q, k, v, is_causal=causal),
        )
    ]
    torch.testing.assert_close(found, expected, rtol=0.02, atol=0.02)


@pytest.mark.ranks(1, backend="nccl", timeout=120)
def test_memory_does_not_grow() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    x = torch.ones(1 << 20, device="cuda", requires_grad=True)
    used = []
    for step in range(200):
        ring.join(ring.shift(x).sum()).backward()
        x.grad = None
        if step in (20, 199):
            used.append(torch.cuda.memory_allocated())
    assert used[0] == used[1]
