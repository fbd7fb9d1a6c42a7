"""Tests for splitting attention's heads, and for the rule that combines this with a ring."""

from __future__ import annotations

import copy
import os
import random
import threading
from functools import partial

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import scaled_dot_product_attention
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ExchangeError, ExchangeMismatch
from collectives.nn import _attention_method, ring_attention, zigzag
from collectives.parallel import full_tensor, shard
from collectives.testing import Simulation, simulate
from tests.support import accelerator
from tests.support.attention import (
    CAUSAL,
    check_on_cuda,
    cuda_inputs,
    dense_mask,
    output_and_grads,
    prefer_cudnn,
    require_ampere,
    run_reference,
    run_sharded,
)
from tests.support.live_memory import LiveMemory

METHODS = ["auto", "ring", "ulysses"]
assert_exact = partial(torch.testing.assert_close, rtol=1e-12, atol=1e-12)


def make_inputs(seq_len, heads, key_heads, value_dim=4):
    generator = torch.Generator().manual_seed(seq_len)
    shapes = [(heads, 4), (key_heads, 4), (key_heads, value_dim), (heads, value_dim)]
    options = {"dtype": torch.float64, "generator": generator}
    return [torch.randn(2, count, seq_len, dim, **options) for count, dim in shapes]


@pytest.fixture
def nodes(monkeypatch):
    """Return a function that puts the calling simulated rank on a node."""
    local = threading.local()
    monkeypatch.setattr(_attention_method, "network_identity", lambda: f"node {local.node}")
    return partial(setattr, local, "node")


def bytes_sent(size, call):
    """Return how many bytes each pair of ranks sends in a second ``call(exchange)``."""

    def run(count):
        def program(adapter):
            exchange = Exchange(Ring, adapter)
            for _ in range(count):
                call(exchange)

        simulation = Simulation(size)
        simulation.run(program)
        return {pair: traffic.bytes for pair, traffic in simulation.traffic.items()}

    first = run(1)
    return {pair: total - first[pair] for pair, total in run(2).items() if total > first[pair]}


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 5, 6, 8])
@pytest.mark.parametrize(("heads", "key_heads"), [(32, 8), (28, 4), (6, 1), (1, 1)])
def test_any_number_of_heads(size, heads, key_heads):
    ids = torch.tensor([[-1] * 4 + [4] * 12 + [2] * 5, [0] * 21])
    inputs = make_inputs(21, heads, key_heads)
    options = {"document_ids": ids, **CAUSAL}
    expected = run_reference(inputs, **options)
    for method in METHODS:
        assert_exact(run_sharded(size, inputs, method=method, **options), expected)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_random_calls_on_several_nodes(seed, nodes):
    rng = random.Random(seed)
    per_node = rng.choice([2, 3, 4])
    size = 2 * per_node
    key_heads = rng.choice([1, 2, 3, 4])
    seq_len = rng.choice([3, rng.randint(8, 40)])
    inputs = make_inputs(seq_len, key_heads * rng.choice([3, 4, 6]), key_heads, rng.choice([3, 4]))
    options = {
        "is_causal": rng.random() < 0.7,
        "zigzag": rng.random() < 0.5,
        "window_size": rng.choice([None, None, 1, rng.randint(2, 9)]),
    }
    starts = torch.tensor(rng.choices([0, 1], [4, 1], k=2 * seq_len)).view(2, seq_len)
    ids = rng.choice([None, starts.cumsum(1) % 4 - 1, starts.cumsum(1)])
    tokens = torch.arange(seq_len)
    shards = tokens.tensor_split(sorted(rng.choices(range(seq_len + 1), k=size - 1)))
    if options["zigzag"]:
        shards = [zigzag(tokens, rank, size, dim=0) for rank in range(size)]
    ignores_output = rng.choice([None, 0, size - 1])
    if ignores_output is not None:
        inputs[3][:, :, shards[ignores_output]] = 0
    _, *expected = run_reference(inputs, document_ids=ids, **options)

    def program(adapter):
        exchange = Exchange(Ring, adapter)
        nodes(exchange.rank // per_node)
        own = shards[exchange.rank]
        *qkv, grad = (x[:, :, own].requires_grad_() for x in inputs)
        own_ids = None if ids is None else ids[:, own]
        output = ring_attention(*qkv, exchange, document_ids=own_ids, **options)
        is_ignored = exchange.rank == ignores_output
        exchange.join((grad if is_ignored else grad * output).sum()).backward()
        assert (qkv[0].grad is None) == is_ignored
        grads = [torch.zeros_like(x) if x.grad is None else x.grad for x in qkv]
        assert_exact(grads, [x[:, :, own] for x in expected])

    simulate(size, program)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("node_of", "heads", "options", "peers"),
    [
        ("aaaa", 8, {}, {1, 2, 3}),
        ("aabb", 8, {}, {1, 2}),  # Rank 0 trades heads with rank 1, and is on a ring with rank 2.
        ("abab", 8, {}, {1}),
        ("aaab", 8, {}, {1}),
        ("aaaa", 2, {}, {1, 2}),
        ("aaaa", 7, {}, {1, 2, 3}),
        ("aaaa", 5, {}, {1}),
        ("aaaa", 8, {"method": "ring"}, {1}),
        ("abab", 1, {"method": "ulysses"}, {1, 2, 3}),
        # These shards count as long.
        ("aaaa", 8, {"seq_len": 32}, {1}),
        ("aaaa", 8, {"seq_len": 32, **CAUSAL}, {1}),
        ("aaaa", 8, {"seq_len": 32, "is_causal": True}, {1, 2, 3}),
        ("aaaa", 8, {"seq_len": 32, "window_size": 9}, {1, 2, 3}),
    ],
)
def test_the_rule(node_of, heads, options, peers, nodes, monkeypatch):
    monkeypatch.setattr(_attention_method, "_LONG_SHARD", 32)
    options = dict(options)
    x = torch.ones(1, heads, options.pop("seq_len", 4), 4)

    def call(exchange):
        nodes(node_of[exchange.rank])
        _ = ring_attention(x, x, x, exchange, shapes="same", **options)

    assert {target for source, target in bytes_sent(4, call) if source == 0} == peers


def test_a_variable_keeps_the_ring(monkeypatch):
    monkeypatch.setenv("COLLECTIVES_SPLIT_HEADS", "0")
    x = torch.ones(1, 3, 4, 4)
    sent = bytes_sent(3, lambda exchange: ring_attention(x, x, x, exchange, shapes="same"))
    assert sent.keys() == {(0, 1), (1, 2), (2, 0)}


def test_the_ring_only_sends_blocks_that_a_later_rank_needs():
    x = torch.ones(1, 1, 256, 4)

    def blocks(*, has_backward=False, **options):
        def call(exchange):
            own = x.clone().requires_grad_()
            options.update(method="ring", shapes="same", is_causal=True)
            output = ring_attention(own, own, own, exchange, **options)
            if has_backward:
                output.sum().backward()

        sent = bytes_sent(4, call)
        return [sent.get((rank, (rank + 1) % 4), 0) // (2 * x.nbytes) for rank in range(4)]

    assert blocks() == [1, 2, 3, 0]
    assert blocks(window_size=100) == [1, 1, 1, 0]
    # Each block goes just as far again, and every rank also passes on three gradients.
    assert blocks(window_size=100, has_backward=True) == [5, 5, 5, 3]


def test_cross_attention_with_other_lengths_uses_the_ring():
    query, _, _, grad = make_inputs(4, 4, 2)
    _, key, value, _ = make_inputs(6, 4, 2)
    inputs = [query, key, value, grad]
    expected = output_and_grads(partial(scaled_dot_product_attention, enable_gqa=True), inputs)

    def program(adapter):
        exchange = Exchange(Ring, adapter)
        shards = [x.chunk(2, 2)[exchange.rank] for x in inputs]
        with pytest.raises(ArgumentError, match=r'\[2, 2\] queries, but \[3, 3\] keys.*="auto"'):
            ring_attention(*shards[:3], exchange, method="ulysses")
        actual = output_and_grads(partial(ring_attention, exchange=exchange), shards)
        assert_exact(actual, [x.chunk(2, 2)[exchange.rank] for x in expected])

    simulate(2, program)


@pytest.mark.parametrize("is_first_call", [False, True])
@pytest.mark.parametrize(
    "other", [{"method": "ring"}, {"heads": 3}, {"heads": 1}, {"heads": 7}, {"is_causal": True}]
)
def test_ranks_that_would_choose_differently(other, is_first_call):
    def attend(exchange, heads=8, **options):
        x = torch.ones(1, heads, 4, 4)
        return ring_attention(x, x, x, exchange, shapes="same", **options)

    def program(adapter):
        exchange = Exchange(Ring, adapter)
        if not is_first_call:
            attend(exchange)
        attend(exchange, **(other if exchange.rank else {}))

    with pytest.raises(ExchangeMismatch):
        simulate(2, program)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["ring", "ulysses"])
def test_peak_memory_is_linear_in_the_shard(method):
    def program(adapter, seq_len):
        inputs = make_inputs(seq_len, 8, 8)
        attend = partial(ring_attention, exchange=Exchange(Ring, adapter), method=method, **CAUSAL)
        with LiveMemory() as memory:
            output_and_grads(attend, inputs)
        return memory.peak_bytes / inputs[0].nbytes

    small = max(simulate(4, program, 32))
    assert max(simulate(4, program, 320)) <= 1.1 * small
    assert max(simulate(8, program, 32)) <= 1.1 * small


@pytest.mark.parametrize("shape", [(0, 2, 6, 4), (2, 1, 6, 4)])
def test_sharded_sdpa_without_samples_or_heads_on_a_rank(shape):
    x = torch.randn(shape, dtype=torch.float64)

    def program(adapter):
        sharded = shard(x, Exchange(Mesh((2, 2)), adapter), {1: 0, 2: 1})
        return full_tensor(scaled_dot_product_attention(sharded, sharded, sharded))

    assert_exact(simulate(4, program), [scaled_dot_product_attention(x, x, x)] * 4)


def test_the_output_can_be_modified_in_place():
    def program(adapter):
        x = torch.ones(1, 4, 2, 4).transpose(1, 2).requires_grad_()
        ring_attention(x, x, x, Exchange(Ring, adapter)).mul_(2).sum().backward()
        return x.grad

    assert_exact(simulate(2, program), [torch.full((1, 2, 4, 4), 2.0)] * 2, atol=1e-6)


class Block(nn.Module):
    def __init__(self, attend):
        super().__init__()
        self.attend = attend
        self.projection = nn.Linear(4, 4 * 10, dtype=torch.float64)

    def forward(self, x):
        heads = self.projection(x).unflatten(2, (10, 4)).transpose(1, 2)
        return self.attend(*heads.split([6, 2, 2], dim=1)).mean(1).tanh()


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.ranks(1, 2, 3, 5, 8, timeout=240)
def test_fsdp2_with_compile_and_checkpointing(rank, world_size, method):
    exchange = Exchange(Ring, RawDDPAdapter())
    torch.manual_seed(0)
    x = torch.randn(2, 19, 4, dtype=torch.float64)
    ids = torch.arange(19).expand(2, 19) // 7
    mask = dense_mask(19, ids, is_causal=True)[:, None]
    reference = Block(partial(scaled_dot_product_attention, attn_mask=mask, enable_gqa=True))
    model = copy.deepcopy(reference)
    own = zigzag(torch.arange(19), rank, world_size, dim=0)
    options = {"document_ids": ids[:, own], "method": method, **CAUSAL}
    model.attend = partial(ring_attention, exchange=exchange, **options)
    fully_shard(model, mesh=init_device_mesh("cpu", (world_size,)))
    model.compile(backend="aot_eager")
    for _ in range(2):
        output = checkpoint(model, x[:, own], use_reentrant=False)
        exchange.join(world_size * output.square().sum()).backward()
        reference(x).square().sum().backward()
    actual = [parameter.grad.full_tensor() for parameter in model.parameters()]
    assert_exact(actual, [parameter.grad for parameter in reference.parameters()])


@pytest.mark.slow
@pytest.mark.parametrize("in_backward", [False, True])
@pytest.mark.ranks(3, timeout=60)
def test_a_dead_peer_raises_an_error(rank, in_backward):
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=20)
    x = torch.ones(1, 3, 4, 4, requires_grad=True)
    attend = partial(ring_attention, x, x, x, exchange, shapes="same")
    output = attend()
    if rank == 2:
        os._exit(0)
    with pytest.raises(ExchangeError) as caught:
        output.sum().backward() if in_backward else attend()
    assert caught.value.is_rank_lost


@pytest.mark.slow
@accelerator.ranks(2, 3, 4)
def test_split_heads_take_one_kernel_call():
    require_ampere()
    exchange = Exchange(Ring, RawDDPAdapter())
    check = partial(check_on_cuda, exchange, cuda_inputs(torch.bfloat16, 37), method="ulysses")
    with prefer_cudnn():
        assert check().backward_kernels() == {"cudnn": 1}
        assert check(**CAUSAL).backward_kernels() == {"cudnn": 1}
        assert check(window_size=9, **CAUSAL).backward_kernels() == {"packed": 1}


@pytest.mark.slow
@accelerator.ranks(4)
def test_heads_and_ring_on_gpus(rank, monkeypatch):
    monkeypatch.setattr(_attention_method, "network_identity", lambda: f"node {rank // 2}")
    exchange = Exchange(Ring, RawDDPAdapter())
    inputs = cuda_inputs(torch.float16, 37)
    ids = torch.arange(37).expand(2, 37) // 11
    for options in ({}, CAUSAL, {"document_ids": ids, **CAUSAL}, {"window_size": 5}):
        assert check_on_cuda(exchange, inputs, **options).backward_kernels().total() <= 4


@pytest.mark.slow
@accelerator.ranks(4)
def test_ignored_output_on_a_mesh_of_gpus(rank):
    exchange = Exchange(Mesh((2, 2), axes=("context", "data")), RawDDPAdapter())
    inputs = cuda_inputs(torch.float32, 8)
    inputs[3][:, :, 4:] = 0
    _, *expected = run_reference(inputs)
    position = rank // 2
    *qkv, grad = (x.chunk(2, 2)[position].cuda().requires_grad_() for x in inputs)
    output = ring_attention(*qkv, exchange, axis="context")
    exchange.join((grad if position else grad * output).sum()).backward()
    grad_query, *grad_others = (x.chunk(2, 2)[position].cuda() for x in expected)
    actual = [x.grad for x in qkv]
    tolerance = {"atol": 1e-4, "rtol": 1e-4}
    assert_exact(actual, [None if position else grad_query, *grad_others], **tolerance)
