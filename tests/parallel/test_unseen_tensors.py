"""Tests for tensors that a converted model never sees: loss operands and from_local's shards."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ExchangeError, ExchangeMismatch
from collectives.parallel import (
    context_parallel,
    domain_parallel,
    from_local,
    full_tensor,
    shard,
    to_local,
)
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.sharded import noise

FIELD = noise(2, 3, 7, 8)
DIMS = {2: "ring"}
LOSSES: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "product": lambda y, mask: (y * mask).square().mean(),
    "index": lambda y, mask: y[mask].mean(),
    "fill": lambda y, mask: y.masked_fill(mask, 0).sum(),
    "in place": lambda y, mask: y.clone().mul_(mask).sum(),
    "target": lambda y, mask: F.mse_loss(y, mask.double()),
    "labels": lambda y, mask: F.cross_entropy(y, mask[:, 0].long()),
    "broadcast": lambda y, mask: (y * mask[:, :, :1]).sum(),
    "matmul": lambda y, mask: (y.mT @ mask.double()).sum(),
}


def random_mask(seed: int) -> Tensor:
    return torch.rand(FIELD.shape, generator=torch.Generator().manual_seed(seed)) < 0.5


def convert(exchange: Exchange) -> nn.Module:
    return domain_parallel(nn.Tanh(), exchange, dims=DIMS)


# ---- plain operands ------------------------------------------------------------------------------


@pytest.mark.parametrize("name", LOSSES)
def test_a_mask_that_differs_raises_and_a_shared_seed_fixes_it(name: str) -> None:
    def evaluate(model: nn.Module, mask: Tensor) -> list[Tensor]:
        x = FIELD.clone().requires_grad_()
        loss = LOSSES[name](model(x), mask)
        return [loss, *torch.autograd.grad(loss, x)]

    def program(adapter: Adapter) -> list[Tensor]:
        model = convert(Exchange(Ring, adapter))
        for _ in range(4):  # On the CPU, the check continues after the first steps.
            evaluate(model, random_mask(0))
        with pytest.raises(ExchangeMismatch, match=r"operand .* differs by up to 1 .* same seed"):
            evaluate(model, random_mask(adapter.rank // 2))
        return evaluate(model, random_mask(0))

    torch.testing.assert_close(simulate(3, program), [evaluate(nn.Tanh(), random_mask(0))] * 3)


@pytest.mark.parametrize("fill", [-torch.inf, -1e9])
def test_fill_values_do_not_hide_a_difference(fill: float) -> None:
    def program(adapter: Adapter) -> Tensor:
        bias = torch.full_like(FIELD, 1 + adapter.rank).masked_fill(random_mask(0), fill)
        return shard(FIELD, Exchange(Ring, adapter), DIMS) + bias

    with pytest.raises(ExchangeMismatch, match="differs by up to 1 "):
        simulate(2, program)


def test_operands_may_differ_by_rounding_and_across_replicas() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Mesh((2, 2), axes=("data", "y")), adapter)
        replica, position = divmod(exchange.rank, 2)
        y = shard(FIELD, exchange, {2: "y"})
        target = FIELD.flip(replica)
        rounded = target.bfloat16().double() if position else target
        expected = F.mse_loss(FIELD, target)
        torch.testing.assert_close(F.mse_loss(y, rounded), expected, rtol=0.01, atol=0)
        for special in torch.nan, torch.inf, -torch.inf:
            bias = target.masked_fill(random_mask(0), special)
            torch.testing.assert_close(full_tensor(y + bias), FIELD + bias, equal_nan=True)

    simulate(4, program)


@pytest.mark.parametrize("dtype", [torch.bool, torch.float32], ids=str)
def test_a_sparse_mask_that_differs_raises(dtype: torch.dtype) -> None:
    image = torch.ones(1025, 1024)

    def sparse_mask(seed: int) -> Tensor:
        mask = torch.zeros(image.shape, dtype=dtype)
        mask[-1, 40 * seed : 40 * seed + 20] = 1
        return mask

    def program(adapter: Adapter) -> float:
        y = shard(image, Exchange(Ring, adapter), {1: "ring"})
        with pytest.raises(ExchangeMismatch, match="differs by up to 1 "):
            y * sparse_mask(adapter.rank)
        return (y * sparse_mask(0)).sum().item()

    assert simulate(2, program) == [20, 20]


def test_ranks_may_fill_in_only_their_own_rows() -> None:
    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Ring, adapter)
        y = shard(FIELD, exchange, {3: "ring"})
        target = FIELD.cos() * (torch.arange(8) // 4 == exchange.rank)
        with pytest.raises(ExchangeMismatch, match=r"shard\(\.\.\., check=False\)"):
            F.mse_loss(y, target)
        return F.mse_loss(y, shard(target, exchange, {3: "ring"}, check=False))

    torch.testing.assert_close(simulate(2, program), [F.mse_loss(FIELD, FIELD.cos())] * 2)


def test_equal_operands_may_have_different_strides() -> None:
    mask = random_mask(0)[:, :1].expand(FIELD.shape)

    def program(adapter: Adapter) -> Tensor:
        y = shard(FIELD, Exchange(Ring, adapter), DIMS)
        return full_tensor(y * (mask.contiguous() if adapter.rank else mask))

    torch.testing.assert_close(simulate(2, program), [FIELD * mask] * 2)


@pytest.mark.ranks(2)
def test_one_rank_can_use_a_scalar_operand(rank: int) -> None:
    y = shard(FIELD, Exchange(Ring, RawDDPAdapter(), timeout=5), DIMS)
    if rank == 0:
        assert to_local(y * torch.tensor(255.0)).equal(255 * FIELD[:, :, :3])
    torch.distributed.barrier()


@pytest.mark.parametrize("other_rank", ["exits", "communicates"])
def test_an_operand_on_one_rank_is_explained(other_rank: str) -> None:
    def program(adapter: Adapter, gathers: bool) -> Tensor | None:
        exchange = Exchange(Ring, adapter)
        y = shard(FIELD, exchange, DIMS)
        if gathers:
            y = full_tensor(y)
        result = y * FIELD if exchange.rank == 0 else None
        if other_rank == "communicates":
            _ = exchange.all_reduce(torch.zeros(1))
        return result

    with pytest.raises(ExchangeError, match="check of a plain operand"):
        simulate(2, partial(program, gathers=False))
    torch.testing.assert_close(simulate(2, partial(program, gathers=True))[0], FIELD * FIELD)


def test_selective_checkpointing_does_not_see_the_comparison() -> None:
    def loss(y: Tensor) -> Tensor:
        return y[random_mask(0)].mean()

    contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.index.Tensor])
    full = FIELD.clone().requires_grad_()
    (expected,) = torch.autograd.grad(loss(full), full)

    def program(adapter: Adapter) -> Tensor | None:
        x = FIELD.clone().requires_grad_()
        y = shard(x, Exchange(Ring, adapter), DIMS)
        checkpoint(loss, y, use_reentrant=False, context_fn=contexts).backward()
        return x.grad

    torch.testing.assert_close(simulate(2, program), [expected] * 2)


def test_labels_that_differ_raise_under_context_parallel() -> None:
    embedding = nn.Embedding(5, 5).requires_grad_(False)

    def program(adapter: Adapter) -> None:
        model = nn.Sequential(nn.Embedding.from_pretrained(embedding.weight))
        context_parallel(model, Exchange(Ring, adapter), embedding=model[0])
        tokens = torch.arange(5)[None]
        with pytest.raises(ExchangeMismatch, match=r"plain torch\.int64 operand"):
            F.cross_entropy(model(tokens)[0], tokens[0].roll(adapter.rank))

    simulate(2, program)


# ---- repeated noise ------------------------------------------------------------------------------


@pytest.mark.parametrize("rows", [(4, 4, 4), (5, 0, 2)], ids=str)
@pytest.mark.ranks(3)
def test_noise_from_synced_generators_raises(rank: int, rows: tuple[int, ...]) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    shape = (2, 3, rows[rank], 8)
    torch.manual_seed(rank)
    x = from_local(torch.randn(shape), exchange, DIMS)
    y = convert(exchange)(x)
    with pytest.raises(ArgumentError, match="start with the same values"):
        from_local(torch.randn(shape), exchange, DIMS)

    # The first fix gives exactly the noise of a single process.
    torch.manual_seed(0)
    actual = full_tensor(torch.randn_like(y))
    torch.manual_seed(0)
    assert actual.equal(torch.randn(y.shape))

    # The second fix gives every shard its own noise.
    generator = torch.Generator().manual_seed(rank)
    x = from_local(torch.randn(shape, generator=generator), exchange, DIMS)
    assert len(full_tensor(x).unique()) == x.numel()


NOISES: dict[str, Callable[[Tensor], Tensor]] = {
    "sum": lambda tile: tile + torch.randn_like(tile),
    "mask": lambda tile: torch.rand_like(tile) < 0.5,
    "numpy": lambda tile: tile + torch.from_numpy(np.random.rand(*tile.shape)),
}


@pytest.mark.parametrize("name", NOISES)
@pytest.mark.ranks(2)
def test_noise_after_shard_replaced_the_generators_raises(rank: int, name: str) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    tile = FIELD.chunk(2, dim=3)[rank]
    torch.manual_seed(rank)
    np.random.seed(rank)
    for _ in range(2):  # The second call finds the generators in sync.
        shard(FIELD, exchange, DIMS)
    from_local(tile, exchange, {3: "ring"})
    with pytest.raises(ArgumentError, match=r"after shard\(\) gave all ranks the same random"):
        from_local(NOISES[name](tile), exchange, {3: "ring"})


@pytest.mark.ranks(3)
def test_noise_on_the_result_of_from_local_matches_a_single_process(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    torch.manual_seed(0)
    expected = [FIELD + torch.randn_like(FIELD) for _ in range(2)]
    torch.manual_seed(rank)
    shard(FIELD, exchange, DIMS)
    for noisy in expected:
        x = from_local(FIELD.chunk(3, dim=2)[rank], exchange, DIMS)
        assert full_tensor(x + torch.randn_like(x)).equal(noisy)


@pytest.mark.ranks(2)
def test_other_random_numbers_after_shard_are_accepted(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    tile = FIELD.chunk(2, dim=2)[rank]
    model = domain_parallel(nn.Dropout2d(), exchange, dims=DIMS)
    generator = torch.Generator().manual_seed(rank)
    for sample in model, F.dropout, lambda _: torch.rand(3, generator=generator):
        torch.manual_seed(rank)
        sample(shard(FIELD, exchange, DIMS))
        assert full_tensor(from_local(tile, exchange, DIMS)).equal(FIELD)

    torch.rand(())
    assert full_tensor(from_local(tile, exchange, DIMS, check=False)).equal(FIELD)

    exchange = Exchange(Ring, RawDDPAdapter())
    torch.manual_seed(0)  # Ranks with the same seed already share their random numbers.
    shard(FIELD, exchange, DIMS)
    torch.rand(())
    assert full_tensor(from_local(tile, exchange, DIMS)).equal(FIELD)


@accelerator.ranks(2)
def test_noise_after_shard_raises_on_accelerators(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    x = FIELD.to(exchange.device)
    torch.manual_seed(rank)
    shard(x, exchange, DIMS)
    with pytest.raises(ArgumentError, match="the same random state"):
        from_local(x + rank + torch.randn_like(x), exchange, DIMS)


@pytest.mark.ranks(2)
def test_filling_a_sharded_tensor_does_not_need_synced_generators(rank: int) -> None:
    torch.manual_seed(rank)
    x = from_local(torch.zeros_like(FIELD), Exchange(Ring, RawDDPAdapter()), DIMS)
    assert len(full_tensor(x.normal_()).unique()) == x.numel()


def test_shards_that_are_meant_to_repeat_are_accepted() -> None:
    coordinate = torch.linspace(0, 1, 8).expand(FIELD.shape)
    counter = torch.arange(FIELD.numel()).view(FIELD.shape)

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        for tile in torch.zeros_like(FIELD), coordinate, counter, counter.float():
            assert full_tensor(from_local(tile, exchange, DIMS)).equal(tile.repeat(1, 1, 3, 1))
        periodic = from_local(FIELD, exchange, DIMS, check=False)
        assert full_tensor(periodic).equal(FIELD.repeat(1, 1, 3, 1))

    simulate(3, program)


@accelerator.ranks(2)
def test_accelerators_are_checked_in_the_first_steps_only(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    model = convert(exchange)
    x = FIELD.to(exchange.device)
    mask = random_mask(0).to(exchange.device)
    y = model(x)
    with pytest.raises(ExchangeMismatch, match="operand"):
        y * random_mask(rank).to(exchange.device)
    with pytest.raises(ArgumentError, match="start with the same values"):
        from_local(torch.randn_like(x), exchange, DIMS)
    for step in range(1, 5):
        with accelerator.host_syncs() as syncs:
            (model(x) * mask).sum()
            from_local(x + rank, exchange, DIMS)
        assert bool(syncs) == (step < 3)
