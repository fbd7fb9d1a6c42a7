"""Tests that inspect or patch private modules of ``collectives.nn``."""

from __future__ import annotations

import random
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._utils.torch_internals import sdpa_operators
from collectives._utils.torch_internals.checkpoints import inside_checkpoint
from collectives.errors import ArgumentError, KernelWarning
from collectives.nn import _attention_kernels as attention_kernels
from collectives.nn import _self_check as self_check
from collectives.nn import gradient_cache
from collectives.nn._attention_calls import _find_packs, plan_calls
from collectives.nn._attention_selection import select_kernel
from collectives.nn._attention_tiles import (
    MaskPattern,
    Tile,
    count_hops,
    find_documents,
    locate_shards,
    plan_tiles,
)
from tests.support import accelerator
from tests.support.attention import (
    CAUSAL,
    SIZES,
    check_on_cuda,
    cuda_inputs,
    dense_mask,
    make_inputs,
    prefer_cudnn,
    require_ampere,
    run_reference,
    run_sharded,
    shard_positions,
)


def test_tiles_cover_each_unmasked_pair_once_and_nothing_else() -> None:
    rng = random.Random(0)
    for _ in range(300):
        size, seq_len = rng.choice(SIZES), rng.randint(1, 40)
        options: dict[str, Any] = {
            "is_causal": rng.random() < 0.5,
            "zigzag": rng.random() < 0.5,
            "window_size": rng.choice([None, 1, 2, rng.randint(1, 9), rng.randint(1, 45)]),
        }
        starts = torch.tensor(rng.choices([0, 1], [9, 1], k=2 * seq_len)).view(2, seq_len)
        ids = starts.cumsum(1) % 3 - 1
        document_ids = rng.choice([None, ids, ids[[0, 0]]])
        positions, rank = shard_positions(seq_len, size, **options), rng.randrange(size)
        documents = None if document_ids is None else find_documents(document_ids)
        lengths = tuple(len(x) for x in positions)
        mask = dense_mask(seq_len, document_ids, **options)[:, positions[rank]].float()
        shards = locate_shards(lengths, zigzag=options.pop("zigzag"))
        pattern = MaskPattern(shards, rank, documents=documents, **options)
        plan, hops = plan_tiles(pattern), count_hops(pattern)
        for source, (keys, tiles) in enumerate(zip(positions, plan, strict=True)):
            assert not tiles or (rank - source) % size <= hops[source]
            remaining = mask[:, :, keys]
            for tile in tiles:
                region = remaining[tile.batch, tile.queries, tile.keys]
                assert region.numel()
                assert tile.mask == "full" or region.size(1) == region.size(2)
                ones = torch.ones_like(region)
                region -= {"full": ones, "lower": ones.tril(), "upper": ones.triu()}[tile.mask]
            assert not remaining.any()


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("seq_len", [60, 67])
def test_causal_zigzag_has_one_tile_per_hop(size: int, seq_len: int) -> None:
    lengths = tuple(len(x) for x in shard_positions(seq_len, size, zigzag=True))
    for rank in range(size):
        plan = plan_tiles(MaskPattern(locate_shards(lengths, zigzag=True), rank, is_causal=True))
        assert [len(tiles) for tiles in plan] == [1] * size
        shard = slice(0, lengths[rank])
        assert plan[rank] == [Tile(slice(None), shard, shard, "lower")]


@pytest.mark.sample(4)
@pytest.mark.parametrize("size", [2, 3, 8, pytest.param(32, marks=pytest.mark.matrix)])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("upcast", [True, False])
def test_half_precision_is_unbiased_and_close_to_torch(
    size: int, dtype: torch.dtype, upcast: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without upcasting, the CPU kernel rounds each tile as CUDA's fused kernels do."""
    monkeypatch.setattr(
        "collectives.nn._attention_selection.select_kernel",
        lambda *qkv, **options: select_kernel(*qkv, **options)._replace(upcast=upcast),
    )
    inputs = [x.to(dtype) for x in make_inputs(192)]
    exact = run_reference([x.double() for x in inputs], is_causal=True)
    single = run_reference(inputs, is_causal=True)
    sharded = run_sharded(size, inputs, is_causal=True, zigzag=True)
    for actual, baseline, expected in zip(sharded, single, exact, strict=True):
        error = actual - expected
        assert actual.dtype == dtype
        assert error.norm() <= 1.5 * (baseline - expected).norm()
        assert (error * expected.sign()).mean().abs() < 0.1 * error.abs().mean()


class CallRecorder(TorchFunctionMode):
    """Records the size of the largest result of any torch function."""

    def __init__(self) -> None:
        self.max_numel = 0

    def __torch_function__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        if isinstance(result, Tensor):
            self.max_numel = max(self.max_numel, result.numel())
        return result


@contextmanager
def injected_fault(backend: str, fault: str) -> Iterator[None]:
    """Make the operators of one backend wrong, in a way that a new version of torch might."""
    find_operators: Any = sdpa_operators
    forward, backward = find_operators(backend)

    def wrong_forward(*args: Any, **kwargs: Any) -> tuple[Tensor, ...]:
        if fault == "signature":
            raise TypeError("expected at most 3 arguments")
        if fault == "mask":
            kwargs["is_causal"] = False
        output, lse, *others = forward(*args, **kwargs)
        if fault == "base 2":
            lse = lse * 1.4427
        return output, lse, *others

    def wrong_backward(*args: Any, **kwargs: Any) -> tuple[Tensor, ...]:
        grad_query, grad_key, grad_value = backward(*args, **kwargs)
        if fault == "mean over heads":
            grad_key = grad_key / 2
        return grad_query, grad_key, grad_value

    def operators(name: str) -> Any:
        return [wrong_forward, wrong_backward] if name == backend else find_operators(name)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(attention_kernels, "sdpa_operators", operators)
        patch.setattr(self_check, "_cached_results", {})
        yield


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["cudnn", "flash", "packed"])
@accelerator.ranks(2)
def test_a_faulty_kernel_is_caught_and_replaced(backend: str) -> None:
    require_ampere()
    exchange = Exchange(Ring, RawDDPAdapter())
    inputs = cuda_inputs(torch.bfloat16, 36)
    options = dict(CAUSAL)
    if backend != "cudnn":
        options["document_ids"] = (torch.arange(36) // 5).expand(2, 36)
    for fault in ["signature", "mask", "base 2", "mean over heads"]:
        random_state = torch.get_rng_state()
        with injected_fault(backend, fault), prefer_cudnn():
            with pytest.warns(KernelWarning, match="failed its self-check"):
                operators = check_on_cuda(exchange, inputs, **options)
            with warnings.catch_warnings():
                warnings.simplefilter("error", KernelWarning)
                check_on_cuda(exchange, inputs, **options)
        assert backend not in operators.backward_kernels()
        assert torch.equal(torch.get_rng_state(), random_state)


def test_unfused_kernel_uses_memory_linear_in_the_sequence_length() -> None:
    def largest_tensor(seq_len: int) -> int:
        *qkv, grad = make_inputs(seq_len, value_dim=5)
        kernel = select_kernel(*qkv, allows_cudnn=False)
        with CallRecorder() as calls:
            results = kernel.forward(*qkv, is_causal=True, scale=1.0)
            kernel.backward(grad, *qkv, *results, is_causal=True, scale=1.0)
        return int(calls.max_numel)

    assert largest_tensor(512) == 2 * largest_tensor(256)


@accelerator.ranks(1, group=False)
def test_a_packed_call_has_a_limited_number_of_sequences() -> None:
    pattern = MaskPattern(((range(1024),),), position=0, is_causal=True, window_size=2)
    (calls,) = plan_calls(pattern, 3, torch.cuda.current_stream()).calls
    counts = [len(call.packed.query_bounds) - 1 for call in calls if call.packed is not None]
    assert 100 < max(counts) <= 128


def test_tiles_of_a_pack_have_one_mask_and_do_not_overlap() -> None:
    """A packed call runs only on GPUs, but its plan is made on the host."""
    pattern = MaskPattern(((range(1024),),), position=0, is_causal=True, window_size=2)
    (tiles,) = plan_tiles(pattern)
    packs = _find_packs(tiles, batch_size=1, max_sequences=100)
    assert sum(map(len, packs)) == len(tiles)
    assert max(map(len, packs)) == 100
    for pack in packs:
        for earlier, later in pairwise(pack):
            assert earlier.mask == later.mask
            assert earlier.queries.stop <= later.queries.start
            assert earlier.keys.stop <= later.keys.start


def make_mlp(*middle: nn.Module) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), *middle, nn.Tanh(), nn.Linear(6, 3)).double()


def make_rows(size: int, seed: int = 1) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(size, 4, dtype=torch.float64, generator=generator)


def test_a_rejected_encoder_leaves_no_checkpoint_open() -> None:
    model = make_mlp(nn.BatchNorm1d(6))
    with pytest.raises(ArgumentError) as caught:
        gradient_cache(lambda x: model(x).relu(), make_rows(7), chunk_size=3)
    assert caught.tb is not None  # A notebook also keeps the traceback.
    assert not inside_checkpoint()
