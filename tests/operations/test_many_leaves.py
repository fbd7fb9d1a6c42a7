"""Many small leaves are sent together, but each one behaves as if it were sent alone."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ExchangeError, ExchangeMismatch
from collectives.testing import simulate
from tests.support.docs import ROOT
from tests.support.transports import TRANSPORTS, use_transport

SHAPES = [(), (3,), (2, 2), (0, 2), (3,)]
DTYPES = [torch.float64, torch.bfloat16, torch.complex64]
COUNT = 45
CALLS: dict[str, Callable[..., Any]] = {
    "sum": lambda e, x, **options: e.all_reduce(x, **options),
    "mean": lambda e, x, **options: e.all_reduce(x, "mean", **options),
    "broadcast": lambda e, x, **options: e.broadcast(x, 1, **options),
}


def leaves_of(rank: int, count: int = COUNT) -> list[Tensor]:
    generator = torch.Generator().manual_seed(rank)
    return [torch.randn(SHAPES[i % 5], generator=generator).to(DTYPES[i % 3]) for i in range(count)]


def step(exchange: Exchange, call: Callable[[list[Tensor]], Any]) -> list[Any]:
    """Train leaf 0 everywhere, leaf 1 on rank 1, leaf 2 with one rank's loss, and not leaf 6."""
    leaves = leaves_of(exchange.rank)
    for i in (0, 1, 2, 6):
        leaves[i].requires_grad_(i != 1 or exchange.rank == 1)
    results = call(leaves)
    used = results[: 3 if exchange.rank == 0 else 2]
    loss = sum((exchange.rank + 1) * x.abs().square().sum() for x in used)
    exchange.join(loss).backward()
    addresses = [x.untyped_storage().data_ptr() for x in (*leaves, *results) if x.numel()]
    assert len(set(addresses)) == len(addresses)
    assert all(x.untyped_storage().nbytes() == x.nbytes for x in results)
    return [results, [x.requires_grad for x in results], [x.grad for x in leaves]]


@pytest.mark.sample("3-sum", "3-broadcast")
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("size", [2, 3, 5])
def test_each_leaf_behaves_as_if_it_were_alone(size: int, name: str) -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring(), adapter)
        call = CALLS[name]
        expected = step(ring, lambda leaves: [call(ring, x) for x in leaves])
        for _ in range(2):
            assert_close(step(ring, lambda leaves: call(ring, leaves)), expected)

    simulate(size, program)


@pytest.mark.slow
@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.ranks(4)
@pytest.mark.parametrize("name", CALLS)
def test_along_an_axis_with_a_large_leaf(
    name: str, transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_transport(transport, monkeypatch)
    grid = Exchange(Mesh((2, 2), axes=("y", "x")), RawDDPAdapter())
    leaves = [*leaves_of(grid.rank), torch.randn(300, 300).t()]
    expected = [CALLS[name](grid, x, axis="y") for x in leaves]
    assert_close(CALLS[name](grid, leaves, axis="y"), expected, rtol=0, atol=0)


def test_messages_do_not_grow_with_the_leaves() -> None:
    def program(adapter: Adapter) -> tuple[float, float]:
        ring = Exchange(Ring(), adapter)
        _ = ring.all_reduce([torch.ones(1000) for _ in range(50)])
        return ring.stats()["messages_sent"], ring.stats()["bytes_sent"]

    assert simulate(3, program) == [(2, 2 * 50 * 4000)] * 3


def test_small_leaves_do_not_keep_a_large_one_from_being_split() -> None:
    def program(adapter: Adapter) -> float:
        ring = Exchange(Ring(), adapter)
        _ = ring.all_reduce([large, *leaves_of(0)])
        return ring.stats()["bytes_sent"]

    large = torch.ones(400_000)
    assert max(simulate(4, program)) < 2 * large.nbytes


def test_error_names_the_rank_without_grad_mode() -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring(), adapter)
        with torch.set_grad_enabled(ring.rank == 1):
            _ = ring.all_reduce([x.requires_grad_() for x in leaves_of(0)])

    with pytest.raises(ExchangeMismatch, match=r"rank 0 is under torch\.no_grad"):
        simulate(2, program)


def test_leaves_with_the_same_total_size_are_still_compared() -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring(), adapter)
        _ = ring.all_reduce([torch.ones((2, 3) if ring.rank else (3, 2)), *leaves_of(0)])

    with pytest.raises(ExchangeMismatch, match="shapes differ"):
        simulate(2, program)


def test_gradient_that_skips_the_sum_is_an_error() -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring(), adapter)
        x = torch.ones(2, requires_grad=ring.rank == 0)
        _total = ring.all_reduce([2 * x, *leaves_of(0)])
        if ring.rank == 0:
            torch.autograd.grad(x.sum(), x)

    with pytest.raises(ExchangeError, match="would be missing other ranks' contributions"):
        simulate(2, program)


@pytest.mark.ranks(2)
@pytest.mark.parametrize(("name", "calls_per_leaf"), [("sum", 0), ("broadcast", 1)])
def test_python_calls_for_each_leaf(name: str, calls_per_leaf: int) -> None:
    def count_calls(count: int) -> int:
        tree = {f"layer{i}": torch.ones(2000) for i in range(count)}
        calls = []

        def on_event(frame: FrameType, event: str, _: object) -> None:
            code = frame.f_code
            is_ours = code.co_filename.startswith(str(ROOT / "collectives"))
            # The calls of a transport depend on when the peer arrives.
            is_counted = is_ours and "transports" not in code.co_filename
            if event == "call" and is_counted and not code.co_name.startswith("<"):
                calls.append(code.co_name)

        _ = CALLS[name](ring, tree)
        sys.setprofile(on_event)
        _ = CALLS[name](ring, tree)
        sys.setprofile(None)
        return len(calls)

    ring = Exchange(Ring(), RawDDPAdapter())
    assert count_calls(140) - count_calls(40) <= 100 * calls_per_leaf + 10
