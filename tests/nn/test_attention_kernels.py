"""Ring attention works around what the fused CUDA kernels can't do, without a slower fallback."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor
from torch.nn import attention as torch_attention
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import pad

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ExchangeMismatch, KernelWarning
from collectives.nn import ring_attention
from collectives.testing import simulate
from tests.support import accelerator, cuda_emulator
from tests.support.attention import (
    CAUSAL,
    WITHOUT_CUDNN,
    OperatorCounter,
    check_on_cuda,
    cuda_inputs,
    output_and_grads,
    prefer_cudnn,
    require_ampere,
    run_reference,
    run_sharded,
    shard_positions,
)

VIEWS = {
    "sliced channels": lambda x: pad(x, (1, 7))[..., 1:-7],
    "odd stride": lambda x: pad(x, (0, 1))[..., :-1],
    "contiguous": lambda x: pad(x.flatten(), (1, 0))[1:].view(x.shape),
}


def assert_near(actual: list[Tensor], expected: list[Tensor]) -> None:
    for x, y in zip(actual, expected, strict=True):
        assert (x.cpu() - y).norm() <= 3 * torch.finfo(x.dtype).eps * y.norm()


@accelerator.ranks(2)
def test_misaligned_views(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    inputs = cuda_inputs(torch.bfloat16, 24)
    local = shard_positions(24, 2, **CAUSAL)[rank]
    expected = [x[:, :, local] for x in run_reference([x.double() for x in inputs], **CAUSAL)]
    *qkv, grad = [x[:, :, local].cuda() for x in inputs]
    for backends in (prefer_cudnn, partial(sdpa_kernel, WITHOUT_CUDNN)):
        for view in VIEWS.values():

            def attend(*qkv, view=view):
                return ring_attention(*map(view, qkv), exchange, **CAUSAL)

            with backends():
                assert_near(output_and_grads(attend, [*qkv, view(grad)]), expected)


@pytest.mark.parametrize("size", [1, 3])
def test_padded_heads_keep_their_size_and_scale(size: int) -> None:
    inputs = cuda_inputs(torch.bfloat16, 13, head_dim=3, value_dim=10)
    expected = run_reference([x.double() for x in inputs], **CAUSAL)
    assert_near(run_sharded(size, inputs, **CAUSAL), expected)


def test_padding_does_not_hide_a_mismatch() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        x = torch.ones(1, 1, 2, 8, dtype=torch.bfloat16)
        ring_attention(x, x, x[..., : 5 + exchange.rank], exchange)

    with pytest.raises(ExchangeMismatch, match=r"head_dim=\(8, 5\)"):
        simulate(2, program)


@pytest.mark.slow
@pytest.mark.parametrize(("seq_len", "zigzag"), [(256, True), (128, False)])
@accelerator.ranks(2)
def test_very_negative_scores_with_a_cudnn_that_returns_nan(
    rank: int, seq_len: int, zigzag: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ring makes unmasked tiles with 64 keys, which a single GPU would never see."""
    require_ampere()
    if accelerator.IS_EMULATED:
        monkeypatch.setattr(torch.backends.cudnn, "version", lambda: 92500)
    exchange = Exchange(Ring, RawDDPAdapter())
    inputs = cuda_inputs(torch.bfloat16, seq_len, head_dim=64, value_dim=64)
    inputs[0][..., 0] = 4
    inputs[1][..., 0] = -240  # This lowers every score by 120, which doesn't change the softmax.
    local = shard_positions(seq_len, 2, zigzag=zigzag)[rank]
    expected = [x[:, :, local] for x in run_reference([x.double() for x in inputs], is_causal=True)]

    attend = partial(ring_attention, exchange=exchange, is_causal=True, zigzag=zigzag)
    with prefer_cudnn():
        actual = output_and_grads(attend, [x[:, :, local].cuda() for x in inputs])

    assert actual[1].isfinite().all()
    # The first channel of the query's gradient is nothing but rounding error.
    assert_near([x[..., 1:] for x in actual], [x[..., 1:] for x in expected])


@pytest.mark.slow
@pytest.mark.emulator
@pytest.mark.parametrize(
    ("version", "method", "seq_len", "kernel"),
    [
        (92500, "ring", 256, "flash"),
        (92500, "ring", 264, "cudnn"),
        (92600, "ring", 256, "cudnn"),
        (92500, "ulysses", 192, "flash"),
        (92500, "ulysses", 256, "cudnn"),
    ],
)
@accelerator.ranks(2)
def test_cudnn_is_only_avoided_where_it_can_return_nan(
    version: int, method: str, seq_len: int, kernel: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.backends.cudnn, "version", lambda: version)
    exchange = Exchange(Ring, RawDDPAdapter())
    with prefer_cudnn():
        inputs = cuda_inputs(torch.bfloat16, seq_len)
        operators = check_on_cuda(exchange, inputs, method=method, **CAUSAL)
    assert set(operators.backward_kernels()) == {kernel}


@accelerator.ranks(2)
def test_one_sample_and_one_head_on_cudnn() -> None:
    """The second half of such a shard's lse is a contiguous view at an odd offset."""
    require_ampere()
    exchange = Exchange(Ring, RawDDPAdapter())
    inputs = [x[:1, :1] for x in cuda_inputs(torch.bfloat16, 20)]
    one_sample = {"document_ids": torch.zeros(1, 20, dtype=torch.int64)}
    expected = run_reference([x.double() for x in inputs], **one_sample, **CAUSAL)
    local = shard_positions(20, 2, **CAUSAL)[exchange.rank]
    attend = partial(ring_attention, exchange=exchange, **CAUSAL)
    with prefer_cudnn(), OperatorCounter() as operators:
        actual = output_and_grads(attend, [x[:, :, local].cuda() for x in inputs])
    assert operators.backward_kernels() == {"cudnn": 2}
    assert_near(actual, [x[:, :, local] for x in expected])


@pytest.mark.slow
@pytest.mark.parametrize(("capability", "head_dim"), [("90", 160), ("90", 192), ("86", 224)])
@accelerator.ranks(2, group=False)
def test_heads_that_a_kernel_only_supports_for_inference(
    rank: int, capability: str, head_dim: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any KernelWarning fails this test. A real GPU ignores ``capability``."""
    monkeypatch.setenv(cuda_emulator.CAPABILITY_VARIABLE, capability)
    accelerator.init_process_group()
    exchange = Exchange(Ring, RawDDPAdapter())
    inputs = cuda_inputs(torch.bfloat16, 24, head_dim, head_dim)
    expected = [x.chunk(2, 2)[rank] for x in run_reference([x.double() for x in inputs])]
    *qkv, grad = [x.chunk(2, 2)[rank].cuda() for x in inputs]

    for mode in (torch.no_grad, torch.inference_mode):
        with mode():
            assert_near([ring_attention(*qkv, exchange)], expected[:1])

    # Rank 0's inputs are frozen, but it still computes gradients for rank 1's keys and values.
    qkv = [x.requires_grad_(rank == 1) for x in qkv]
    ring_attention(*qkv, exchange).backward(grad)
    if rank == 1:
        assert_near([x.grad for x in qkv], expected[1:])


@pytest.mark.filterwarnings("ignore:.*Overriding a previously registered kernel")
@accelerator.ranks(1)
def test_flash_implementation_that_is_activated_later_is_checked() -> None:
    require_ampere()
    exchange = Exchange(Ring, RawDDPAdapter())
    inputs = cuda_inputs(torch.bfloat16, 24)
    library = torch.library.Library("aten", "IMPL")

    def wrong_backward(_grad, query, key, value, *_args, **_kwargs):
        return query * 0, key * 0, value * 0

    def register():
        library.impl("_scaled_dot_product_flash_attention_backward", wrong_backward, "CUDA")
        return SimpleNamespace(remove=lambda: None)

    torch_attention.register_flash_attention_impl("wrong", register_fn=register)
    with sdpa_kernel([SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION]):
        assert set(check_on_cuda(exchange, inputs).backward_kernels()) == {"flash"}
        torch_attention.activate_flash_attention_impl("wrong")
        with pytest.warns(KernelWarning, match="with wrong activated, failed its self-check"):
            assert set(check_on_cuda(exchange, inputs).backward_kernels()) == {"efficient"}
