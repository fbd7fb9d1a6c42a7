"""Tests for what ``gather_samples`` costs on many rows, and for ``dst=``."""

from __future__ import annotations

import gc
import inspect
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, distributed_sampler, gather_samples
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.testing import simulate
from tests.support.samples import on_ranks

sizes = pytest.mark.parametrize("size", [1, 2, 3, 5])


@pytest.fixture
def no_garbage_collection() -> Iterator[None]:
    """Keep the garbage collector from running the package's code inside :func:`count_lines`.

    An earlier test can leave an unfinished ``even_steps`` generator in a reference cycle. Whichever
    thread triggers the next collection closes that generator, which adds three trace events.
    """
    gc.disable()
    yield
    gc.enable()


def count_lines(batches: list[Tensor], exchange: Exchange, dst: int | None) -> int:
    """Count the package's calls and executed lines. Counting only calls would miss simple loops."""
    package = str(Path(inspect.getfile(inspect.unwrap(gather_samples))).parent)
    events = []

    def trace(frame: Any, event: str, _: object) -> Any:
        if not frame.f_code.co_filename.startswith(package):
            return None
        events.append(event)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        gather_samples(batches, exchange, ids=batches, dst=dst)
    finally:
        sys.settrace(previous)
    return len(events)


@sizes
@pytest.mark.usefixtures("no_garbage_collection")
@pytest.mark.parametrize("dst", [None, 0])
def test_no_python_runs_for_each_id(size: int, dst: int | None) -> None:
    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        counts = []
        for rows in (4, 4000):
            ids = torch.arange(rows) + exchange.rank * rows // 2  # Neighbors share half of the ids.
            counts.append(count_lines(list(ids.chunk(2)), exchange, dst))
        assert counts[0] == counts[1] > 0


def test_batches_with_the_same_layout_are_checked_once() -> None:
    @on_ranks(1)
    def _(exchange: Exchange) -> None:
        batches = list(torch.arange(1000).split(2))
        assert count_lines(batches, exchange, None) < 70 * len(batches)


@pytest.mark.parametrize(
    ("last", "message"),
    [
        (torch.ones(2).double(), r"outputs\[2\] is float64"),
        (torch.ones(2, 1), r"outputs\[2\] .* shape \(1,\)"),
        (torch.ones(2).to_sparse(), "expected a dense tensor"),
        (torch.ones(2, device="meta"), "a meta tensor"),
    ],
)
def test_a_late_batch_that_differs_is_checked(last: Tensor, message: str) -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        with pytest.raises(ArgumentError, match=f"on rank 0, .*{message}"):
            gather_samples([torch.ones(2), torch.ones(2), last], exchange, ids=range(6))


def step(ids: Tensor) -> dict[str, Any]:
    """Return every kind of field. Only the record of sample 1 has a float."""
    return {
        "x": ids[:, None] * torch.ones(2),
        "unsigned": ids.to(torch.uint16),
        "array": ids.numpy(),
        "strings": np.array([str(i) for i in ids.tolist()]),
        "records": [{"y": torch.full((i,), 0.5 if i == 1 else i)} for i in ids.tolist()],
    }


@pytest.mark.sample("ranks=3")
@pytest.mark.ranks(1, 2, 3, 5)
def test_only_dst_gets_the_result() -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    data: Any = range(7)
    only_on_rank_0 = [] if exchange.rank else [3, 1, 6, 0, 5, 2, 4, 1]
    samplers: list[Any] = [DistributedSampler(data), only_on_rank_0]
    for dst in (0, exchange.size - 1):
        expected = repr(step(torch.arange(7)) if exchange.rank == dst else None)
        for sampler in samplers:
            loader = DataLoader(data, batch_size=2, sampler=sampler)
            outputs = [step(ids) for ids in loader]
            assert repr(gather_samples(outputs, exchange, loader=loader, dst=dst)) == expected
            assert repr(gather_samples(outputs, exchange, ids=list(loader), dst=dst)) == expected
        assert gather_samples([], exchange, ids=[], dst=dst) is None


def test_dst_on_a_mesh_whose_rows_load_the_same_samples() -> None:
    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Mesh((2, 3), axes=("data", "x")), adapter)
        data: Any = range(7)
        sampler = distributed_sampler(data, exchange, replicate="x", shuffle=False)
        loader = DataLoader(data, batch_size=2, sampler=sampler)
        dst = np.int64(4) if exchange.rank else 4
        return gather_samples(list(loader), exchange, loader=loader, dst=dst)

    torch.testing.assert_close(simulate(6, program), [*[None] * 4, torch.arange(7), None])


def test_other_ranks_receive_no_rows() -> None:
    @on_ranks(3)
    def _(exchange: Exchange) -> None:
        rows = torch.ones(2, 50_000, dtype=torch.uint8)
        output = {"x": rows, "text": ["a" * 50_000] * 2, "records": [{"x": x} for x in rows]}
        gather_samples([output], exchange, ids=[exchange.rank, 7], dst=1)
        assert (exchange.stats()["bytes_received"] > 50_000) == (exchange.rank == 1)


@pytest.mark.parametrize("dst", [0, 4])
def test_rows_are_only_relayed_along_their_path_to_dst(dst: int) -> None:
    """With 7 ranks, the two that are 3 away from ``dst`` each relay one neighbor's row."""
    row_bytes = 100_000

    def program(adapter: Adapter) -> int:
        exchange = Exchange(Ring, adapter)
        rows = torch.ones(1, row_bytes, dtype=torch.uint8)
        gather_samples([rows], exchange, ids=[exchange.rank], dst=dst)
        return int(exchange.stats()["bytes_received"] // row_bytes)

    rows_received = simulate(7, program)
    assert rows_received[dst:] + rows_received[:dst] == [6, 0, 0, 1, 1, 0, 0]


@pytest.mark.parametrize("dst", [-1, 2, True, 0.0, "0"])
def test_a_bad_dst_raises_before_anything_is_sent(dst: Any) -> None:
    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        with pytest.raises(ArgumentError, match=r"gather_samples: dst must be in 0\.\.1"):
            gather_samples([[1]], exchange, ids=[0], dst=dst)
        assert exchange.stats()["messages_sent"] == 0


@pytest.mark.parametrize("other", [None, 1])
def test_ranks_that_differ_in_dst_raise(other: int | None) -> None:
    def program(exchange: Exchange) -> None:
        gather_samples([], exchange, ids=[], dst=other if exchange.rank else 0)

    with pytest.raises(ExchangeMismatch, match=f"dst={other}"):
        on_ranks(2)(program)


@sizes
def test_all_ranks_raise_together_with_dst(size: int) -> None:
    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        outputs = [torch.arange(2)]
        with pytest.raises(ArgumentError, match=f"id 7 in output on rank 0.* loses {size} "):
            gather_samples(outputs, exchange, ids=[7, 7], dst=size - 1)
        with pytest.raises(ArgumentError, match="on rank 0, got 1 ids for 2 samples"):
            gather_samples(outputs, exchange, ids=[7, 8] if exchange.rank else [7], dst=size - 1)
        result = gather_samples(outputs, exchange, ids=[7, 7], keep="first", dst=0)
        torch.testing.assert_close(result, None if exchange.rank else torch.tensor([0]))


def test_all_ranks_warn_together_with_dst() -> None:
    def program(exchange: Exchange) -> None:
        gather_samples([[exchange.rank]], exchange, ids=["aba"[exchange.rank]], dst=1)

    with pytest.warns(UserWarning, match="id 'a' in output on rank 2") as caught:
        on_ranks(3)(program)
    assert len(caught) == 3


def test_records_keep_keys_that_compare_equal() -> None:
    records = [{(1,): 0}, {(True,): 0}, {(1.0,): 0}]

    def program(adapter: Adapter) -> str:
        return repr(gather_samples([records], Exchange(Ring, adapter), ids=range(3)))

    assert simulate(1, program) == [repr(records)]


def test_a_tensor_column_takes_one_round_on_two_ranks() -> None:
    def program(adapter: Adapter, num_columns: int) -> int:
        ring = Exchange(Ring, adapter)
        ids = torch.arange(ring.rank, 7, 2)
        batch = {f"column_{i}": ids * i for i in range(num_columns)}
        result = gather_samples([batch], ring, ids=[ids])
        assert result["column_1"].tolist() == list(range(7))
        return ring.stats()["exchanges"]

    assert simulate(2, program, 5)[0] - simulate(2, program, 2)[0] == 3
