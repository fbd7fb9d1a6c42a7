"""Saving gathers any mix of tensors exactly, in rounds that depend on the number of bytes."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, rank_local
from collectives.testing import simulate
from tests.support import accelerator

DTYPES = [torch.bool, torch.float64, torch.bfloat16, torch.int64, torch.complex64, torch.float32]


def count_rounds(layers: int, path: Path) -> int:
    """Return how many exchanges a rank makes while saving a model with Adam's state."""
    model = nn.Sequential(*[nn.Linear(2, 2) for _ in range(layers)])
    local_params = rank_local(model, Exchange(Ring, RawDDPAdapter()), "*", samples="own")
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        local_params.save(path, {"model": model, "optimizer": optimizer})
    return sum("save_checkpoint" in event.name for event in profile.events())


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_rounds_do_not_grow_with_the_number_of_tensors(tmp_path: Path) -> None:
    few, many = (count_rounds(layers, tmp_path / "a") for layers in (2, 50))
    # A message about many names may need a second round, since it doesn't fit in an envelope.
    assert 0 < few <= many <= few + 3


def mixed_module(rank: int, count: int, device: str = "cpu") -> nn.Module:
    """Return a module with buffers of many dtypes and layouts. The last rank of three has none."""
    generator = torch.Generator().manual_seed(rank)
    module = nn.Module()
    for index in range([count // 2, count, 0][rank]):
        values = 3 * torch.randn(2, 3, 2, 3, generator=generator)
        x = values.to(device, DTYPES[index % len(DTYPES)])
        layouts = [
            x,
            x[:0],
            x[0, 0, 0, 0],
            x[0, 0].T,
            x[..., ::2],
            x[:1].expand(4, 3, 2, 3),
            x.contiguous(memory_format=torch.channels_last),
        ]
        module.register_buffer(f"rank{rank}_{index}", layouts[index % len(layouts)])
    if rank == 1:
        module.register_buffer("large", torch.arange(3e6, device=device).view(1000, -1).T)
    return module


def save_mixed(adapter: Adapter, count: int, path: Path) -> None:
    exchange = Exchange(Ring, adapter)
    model = mixed_module(exchange.rank, count)
    rank_local(model, exchange, "*", samples="own").save(path, {"model": model})


def check_mixed(size: int, count: int, path: Path) -> None:
    saved = torch.load(path, "cpu")["model"]
    expected = {}
    for rank in range(size):
        expected.update(mixed_module(rank, count).state_dict())
    torch.testing.assert_close(dict(saved), expected, rtol=0, atol=0)
    for name in ["large", "rank1_3", "rank1_6"]:  # Fused optimizers need the parameter's layout.
        assert saved[name].stride() == expected[name].stride()


@pytest.mark.parametrize("count", [42, pytest.param(3000, marks=pytest.mark.slow)])
def test_ranks_may_have_any_tensors(count: int, tmp_path: Path) -> None:
    simulate(3, save_mixed, count, tmp_path / "a")
    check_mixed(3, count, tmp_path / "a")


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=200)
def test_processes_may_have_any_tensors(tmp_path: Path) -> None:
    save_mixed(RawDDPAdapter(), 3000, tmp_path / "a")
    check_mixed(3, 3000, tmp_path / "a")


@pytest.mark.slow
@accelerator.ranks(2)
def test_accelerator_tensors_need_little_device_memory(rank: int, tmp_path: Path) -> None:
    model = mixed_module(rank, 84, "cuda")
    local_params = rank_local(model, Exchange(Ring, RawDDPAdapter()), "*", samples="own")
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    local_params.save(tmp_path / "a", {"model": model})
    assert torch.cuda.max_memory_allocated() - before < 9 << 20
    check_mixed(2, 84, tmp_path / "a")


class Subclass(Tensor):
    pass


def test_slices_may_be_a_tensor_subclass(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model = nn.Module()
        model.register_buffer("x", torch.full((2,), 7.0 + exchange.rank).as_subclass(Subclass))
        local_params = rank_local(model, exchange, "x", samples="own", dims={"x": 0})
        local_params.save(tmp_path / "a", {"model": model})

    with torch.serialization.safe_globals([Subclass]):
        simulate(2, program)
    assert torch.load(tmp_path / "a")["model"]["x"].tolist() == [7, 7, 8, 8]
