"""Tests that compare scaled_dot_product_attention of sharded tensors with a single process."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention as attention

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError
from collectives.parallel import (
    ShardedTensor,
    context_parallel,
    full_tensor,
    set_gather_debug_mode,
    shard,
    to_local,
)
from collectives.testing import simulate
from tests.support.rules import with_empty_shard

PADDING = torch.tensor([[0] * 8 + [1] * 5, [1] * 2 + [0] * 11, [0] * 13]).bool()[:, None, None]


@pytest.fixture(autouse=True)
def reject_gathers() -> Iterator[None]:
    set_gather_debug_mode("error", min_bytes=1)
    yield
    set_gather_debug_mode("warn")


def make_inputs(seq_len: int = 13, kv_heads: int = 4, kv_len: int | None = None) -> list[Tensor]:
    torch.manual_seed(0)
    keys = torch.randn(2, 3, kv_heads, kv_len or seq_len, 8, dtype=torch.float64)
    return [torch.randn(3, 4, seq_len, 8, dtype=torch.float64), *keys]


def check(
    function: Callable[..., Tensor],
    inputs: list[Tensor],
    shape: tuple[int, ...] = (3,),
    dims: Any = None,
    *,
    zigzag: bool = False,
    num_sharded: int = 3,
    tolerance: float = 1e-12,
) -> None:
    """Compare the output and the gradients of all inputs. The first three are sharded."""

    def run(prepare: Callable[[Tensor], Tensor]) -> list[Tensor]:
        leaves = [x.clone().requires_grad_() for x in inputs]
        args = [*map(prepare, leaves[:num_sharded]), *leaves[num_sharded:]]
        output = function(*args)
        assert isinstance(output, ShardedTensor) == isinstance(args[0], ShardedTensor)
        output = full_tensor(output)
        return [output, *torch.autograd.grad(output.sin().sum(), leaves)]

    def program(adapter: Adapter) -> list[Tensor]:
        exchange = Exchange(Mesh(shape), adapter)  # The axes need not be periodic.
        return run(lambda x: shard(x, exchange, dims or {2: 0}, zigzag=zigzag))

    expected = run(lambda x: x)
    for actual in simulate(torch.Size(shape).numel(), program):
        torch.testing.assert_close(actual, expected, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("seq_len", [2, 13])
@pytest.mark.parametrize("zigzag", [False, True])
@pytest.mark.parametrize("is_causal", [False, True])
def test_ring(size: int, seq_len: int, zigzag: bool, is_causal: bool) -> None:
    function = partial(attention, is_causal=is_causal, scale=0.2, enable_gqa=True)
    check(function, make_inputs(seq_len, kv_heads=2), (size,), zigzag=zigzag)


@pytest.mark.parametrize("is_causal", [False, True])
def test_irregular_layouts_and_other_numbers_of_dimensions(is_causal: bool) -> None:
    function = partial(attention, is_causal=is_causal)
    inputs = make_inputs()
    check(lambda q, k, v: function(q[:, :, 3:], k[:, :, :-3], v[:, :, 1:-2]), inputs, zigzag=True)
    check(function, [x[0] for x in inputs], dims={1: 0})
    check(function, [x.unflatten(1, (2, 2)) for x in inputs], dims={3: 0})


def test_keys_of_another_length_and_sequences_sharded_along_two_axes() -> None:
    check(attention, make_inputs(kv_len=7))
    images = [x.unflatten(2, (3, 5)) for x in make_inputs(15)]
    check(lambda *qkv: attention(*(x.flatten(2, 3) for x in qkv)), images, (2, 2), {2: 0, 3: 1})


@pytest.mark.parametrize("dims", [{0: 0}, {1: 0}, {0: 0, 2: 1}, {1: 0, 2: 1}], ids=str)
def test_sharded_batch_and_heads(dims: dict[int, int]) -> None:
    check(partial(attention, is_causal=True), make_inputs(), (2, 2), dims)
    check(partial(attention, attn_mask=PADDING), make_inputs(), (2, 2), dims)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.bfloat16])
def test_key_padding_stays_on_the_ring(dtype: torch.dtype) -> None:
    inputs, tolerance = [x.to(dtype) for x in make_inputs()], 50 * torch.finfo(dtype).eps
    for mask in (PADDING, PADDING.expand(3, 4, 13, 13), PADDING[0, 0]):
        check(partial(attention, attn_mask=mask), inputs, zigzag=True, tolerance=tolerance)


def test_autocast() -> None:
    function = torch.autocast("cpu", torch.bfloat16)(attention)
    for mask in (None, PADDING):
        check(partial(function, attn_mask=mask), [x.float() for x in make_inputs()], tolerance=0.05)


def test_plain_keys_need_no_gather() -> None:
    for is_causal in (False, True):
        check(partial(attention, is_causal=is_causal), make_inputs(kv_len=7), num_sharded=1)


def test_other_masks_gather_keys_and_values() -> None:
    inputs = make_inputs()
    bias = torch.randn(4, 13, 13, dtype=torch.float64)
    with pytest.raises(ArgumentError, match="scaled_dot_product_attention"):
        check(attention, [*inputs, bias])
    set_gather_debug_mode("ignore")
    check(attention, [*inputs, bias], zigzag=True)
    check(attention, [*inputs, bias[:, :1]])
    check(partial(attention, attn_mask=bias > 0), inputs)
    check(partial(attention, is_causal=True), make_inputs(kv_len=7), zigzag=True)


@pytest.mark.ranks(3)
def test_dropout_is_independent_between_shards() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    set_gather_debug_mode("ignore")
    torch.manual_seed(0)
    zeros, identity = (
        shard(x[None, None], exchange, {2: 0}) for x in (torch.zeros(64, 8), torch.eye(64))
    )
    weights = torch.cat(
        [full_tensor(attention(zeros, zeros, identity, dropout_p=0.5)) for _ in range(2)]
    )
    assert weights.unique().tolist() == [0, 2 / 64]
    assert len(weights.flatten(0, 2).unique(dim=0)) == 128
    assert len(exchange.all_gather(torch.rand(1)).unique()) == 1  # The generators still agree.


@pytest.mark.sample("samples")
@pytest.mark.parametrize("dim", [0, 1, 2], ids=["samples", "heads", "tokens"])
def test_empty_shards_need_no_gather(dim: int) -> None:
    def attend(query: Tensor, key: Tensor, value: Tensor, **options: Any) -> Tensor:
        query, key, value = map(with_empty_shard, (query, key, value))
        return attention(query, key, value, **options)

    for options in ({}, {"is_causal": True}, {"attn_mask": PADDING}):
        function = partial(attend, **options)
        check(function, make_inputs(), dims={dim: 0})
        check(function, make_inputs(), dims={dim: 0}, num_sharded=1)


def test_bias_for_each_head_needs_no_gather() -> None:
    inputs = make_inputs()
    bias = torch.randn(4, 13, 13, dtype=torch.float64)
    check(attention, [*inputs, bias], (2,), zigzag=True)
    check(attention, [*inputs, bias[:, :1]], (4,))
    check(attention, [*inputs, bias], (2, 2), {0: 0, 2: 1})
    check(partial(attention, attn_mask=bias > -1), inputs, (2,))
    check(attention, [*make_inputs(kv_len=7), bias[..., :7]], (2,))


def saved_bytes(function: Callable[[], object], parameters: Iterable[Tensor] = ()) -> int:
    """Return the size of the memory that a call keeps for backward, except for parameters."""
    storages = {}

    def pack(x: Tensor) -> Tensor:
        storage = to_local(x.detach()).untyped_storage()
        storages[storage.data_ptr()] = storage
        return x

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda x: x):
        function()
    for parameter in parameters:
        storages.pop(parameter.untyped_storage().data_ptr(), None)
    return sum(storage.nbytes() for storage in storages.values())


@pytest.mark.parametrize("is_learned", [False, True])
def test_bias_for_each_head_divides_the_saved_memory(is_learned: bool) -> None:
    inputs = [x.clone().requires_grad_() for x in make_inputs(seq_len=16)]
    bias = torch.randn(1, 4, 16, 16, dtype=torch.float64, requires_grad=is_learned)

    def program(adapter: Adapter) -> int:
        exchange = Exchange(Ring, adapter)
        query, key, value = (shard(x, exchange, {2: 0}) for x in inputs)
        return saved_bytes(partial(attention, query, key, value, bias))

    query, key, value = inputs
    assert sum(simulate(4, program)) == saved_bytes(partial(attention, query, key, value, bias))


@pytest.mark.slow
@pytest.mark.parametrize("is_padded", [False, True])
def test_encoder_of_t5_is_exact_and_divides_its_memory(is_padded: bool) -> None:
    from transformers import T5Config, T5EncoderModel

    torch.manual_seed(0)
    sizes: dict[str, Any] = {"d_model": 32, "d_kv": 8, "d_ff": 64, "num_heads": 4, "num_layers": 2}
    model: Any = T5EncoderModel(T5Config(vocab_size=16, dropout_rate=0.0, **sizes))
    batch = {"input_ids": torch.randint(16, (2, 64))}
    if is_padded:
        batch["attention_mask"] = (torch.arange(64) < torch.tensor([[64], [41]])).long()

    def step(model: Any) -> tuple[Tensor, int]:
        output = full_tensor(model(**batch).last_hidden_state)
        output.sin().sum().backward()
        gradient = torch.cat([p.grad.flatten() for p in model.parameters()])
        return gradient, saved_bytes(partial(model, **batch), model.parameters())

    def program(adapter: Adapter) -> tuple[Tensor, int]:
        sharded = deepcopy(model)
        context_parallel(sharded, Exchange(Ring, adapter), embedding=sharded.encoder.embed_tokens)
        return step(sharded)

    gradients, sizes_by_rank = zip(*simulate(4, program), strict=True)
    expected_gradient, expected_size = step(model)
    error = torch.stack(gradients).mean(0) - expected_gradient
    assert error.norm() < 1e-4 * expected_gradient.norm()
    # Only the model's plain table of relative positions has its full size on every rank.
    assert max(sizes_by_rank) < 0.32 * expected_size
