"""Tests for how Python values are checked and encoded, and for what they cost per item."""

from __future__ import annotations

import gc
import math
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from collectives import Adapter, Exchange, Ring, gather_samples
from collectives.errors import ArgumentError
from collectives.testing import simulate
from tests.support.python_values import (
    Color,
    Name,
    alone,
    count_calls,
)

Call = Callable[[Exchange, Any], Any]

MOVES: dict[str, Call] = {
    "shift": lambda e, x: e.shift(x),
    "shift, discovering": lambda e, x: e.shift(x, shapes="discover"),
    "broadcast": lambda e, x: e.broadcast(x, 0),
}
CALLS: dict[str, Call] = {
    **MOVES,
    "all_gather": lambda e, x: e.all_gather(x),
    "gather": lambda e, x: e.gather(x, 0),
    "scatter": lambda e, x: e.scatter(x, 0),
    "gather_samples": lambda e, x: gather_samples([x], e, ids=list(range(e.rank, 2 * len(x), 2))),
}
ITEMS: dict[str, Callable[[int], object]] = {
    "floats": lambda i: i / 3,
    "strings": lambda i: f"{i:060}",
    "records": lambda i: {"id": i, "box": (0.5, None), "words": ["a"]},
}


def on_two_ranks(call: Call, argument: object) -> list[Any]:
    return simulate(2, lambda adapter: call(Exchange(Ring, adapter), argument))


def assert_no_calls_per_item(call: Call, make_item: Callable[[int], object]) -> None:
    lists = [list(map(make_item, range(count))) for count in (10, 10_000)]

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        few, many = (count_calls(call, exchange, items) for items in lists)
        assert few == many > 0

    gc.disable()  # A collection could run the finalizers of earlier tests.
    try:
        simulate(2, program)
    finally:
        gc.enable()


@pytest.mark.parametrize(
    ("name", "kind"),
    [*((name, "floats") for name in CALLS), ("all_gather", "strings")]
    + [(name, "records") for name in ("all_gather", "gather_samples")],
)
def test_no_python_call_per_item(name: str, kind: str) -> None:
    assert_no_calls_per_item(CALLS[name], ITEMS[kind])


@pytest.mark.parametrize("op", ["mean", "max"])
def test_no_python_call_per_reduced_number(op: Any) -> None:
    assert_no_calls_per_item(lambda e, x: e.all_reduce(x, op), float)


def test_no_python_call_per_string_in_a_tuple_or_per_string_id() -> None:
    def call(exchange: Exchange, names: list[str]) -> object:
        ids = [f"{exchange.rank}/{name}" for name in names]
        return gather_samples([tuple(names)], exchange, ids=ids)

    assert_no_calls_per_item(call, str)


# ---- what arrives --------------------------------------------------------------------------------


@pytest.mark.parametrize("name", MOVES)
def test_unusual_values_arrive_unchanged(name: str) -> None:
    rows = [math.nan, -0.0, "\ud800\n\udc00", "\ud83d\ude00", (), {(1, None): 2, 0.5: [], True: ""}]
    huge = 10**5000
    for found, found_huge in on_two_ranks(MOVES[name], (rows, huge)):
        assert ascii(found) == ascii(rows)
        assert found_huge == huge


@pytest.mark.parametrize("name", MOVES)
def test_paths_and_numpy_scalars_in_records(name: str) -> None:
    rows = [{Path("a"): (np.float32(0.5), np.False_), np.str_("b"): [np.uint8(0), Path("c/d")]}]
    expected = [{Path("a"): (0.5, False), "b": [0, Path("c/d")]}]
    assert repr(on_two_ranks(MOVES[name], rows)) == repr([expected] * 2)


@pytest.mark.parametrize("name", CALLS)
def test_shared_rows_arrive_as_separate_copies(name: str) -> None:
    rows = [[0] * 3] * 4
    result = on_two_ranks(CALLS[name], rows)[0]
    assert len(set(map(id, [rows[0], *result]))) == 1 + len(result)


def test_results_of_a_repeated_description_share_nothing() -> None:
    state_dict = nn.Sequential(nn.BatchNorm1d(1)).state_dict()
    tree = {"weights": state_dict, "rows": [[1]]}

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        for _ in range(2):
            result: Any = exchange.broadcast(None if exchange.rank else tree, 0)
            assert repr(result) == repr(tree)
            assert vars(result["weights"]) == {
                "_metadata": {"": {"version": 1}, "0": {"version": 2}}
            }
            vars(result["weights"])["_metadata"]["0"].clear()
            result["weights"].clear()
            result["rows"][0].clear()

    simulate(2, program)


@pytest.mark.parametrize("op", ["sum", "mean", "max", "min"])
@pytest.mark.parametrize("extra", [2.5, math.nan])
def test_lists_are_reduced_like_single_numbers(op: Any, extra: float) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        rank = exchange.rank
        numbers = [rank, 0.1 * rank, rank == 1, 2**70 + rank, extra if rank else 1]
        expected = [exchange.all_reduce(number, op) for number in numbers]
        assert repr(exchange.all_reduce(numbers, op)) == repr(expected)

    simulate(2, program)


@pytest.mark.slow
def test_export_keeps_a_broadcast_size_dynamic() -> None:
    exchange = alone()

    class Model(nn.Module):
        def forward(self, x: Tensor) -> Tensor:
            (rows,) = exchange.broadcast([x.shape[0]], 0)
            return x * rows

    dynamic_shapes = ({0: torch.export.Dim("rows")},)
    exported = torch.export.export(Model(), (torch.ones(3),), dynamic_shapes=dynamic_shapes)
    assert exported.module()(torch.ones(5)).tolist() == [5] * 5


@pytest.mark.parametrize("item", [b"a", bytearray(1), {1}, frozenset(), 1j, Color.RED, Name(), len])
def test_other_types_are_rejected_with_their_path(item: object) -> None:
    kind = type(item).__name__
    with pytest.raises(ArgumentError, match=rf"got {kind} at tree\[1\]\['a'\]\[1\]"):
        alone().shift([0.5, {"a": (Path(), item)}])


def test_an_ordered_dict_in_a_list_keeps_its_type() -> None:
    rows = [OrderedDict(a=1)]
    assert repr(on_two_ranks(MOVES["broadcast"], rows)) == repr([rows] * 2)


def test_records_that_all_refer_to_their_list_are_rejected() -> None:
    rows: list[object] = []
    rows += [{"parent": rows} for _ in range(20)]
    with pytest.raises(ArgumentError, match="If a container contains itself"):
        alone().shift(rows)
