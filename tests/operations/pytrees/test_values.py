"""Tests for how Python values are checked and encoded, and for what they cost per item."""

from __future__ import annotations

import enum
import gc
import math
import pickle
import struct
import sys
import zlib
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, gather_samples
from collectives._operations.pytrees import discovery
from collectives._operations.pytrees.flatten import check_rows, flatten, unflatten
from collectives.errors import ArgumentError, ExchangeError
from collectives.testing import simulate
from tests.support.docs import ROOT

Call = Callable[[Exchange, Any], Any]

# The calls of the lower layers depend on when the peer arrives.
COUNTED = (str(ROOT / "collectives/_operations"), str(ROOT / "collectives/_data"))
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


def alone() -> Exchange:
    return Exchange(Ring, RawDDPAdapter(alone=True, device="cpu"))


def on_two_ranks(call: Call, argument: object) -> list[Any]:
    return simulate(2, lambda adapter: call(Exchange(Ring, adapter), argument))


# ---- cost ----------------------------------------------------------------------------------------


def count_calls(step: Callable[..., object], *arguments: object) -> int:
    """Count the Python calls of a repeated step, including each step of a generator."""
    calls = []

    def on_event(frame: FrameType, event: str, _: object) -> None:
        file = frame.f_code.co_filename
        # Long messages need more exchanges, but their number doesn't grow with the items.
        if event == "call" and file.startswith(COUNTED) and not is_in_byte_exchange(frame):
            calls.append(frame.f_code.co_name)

    step(*arguments)
    sys.setprofile(on_event)
    try:
        step(*arguments)
    finally:
        sys.setprofile(None)
    return len(calls)


def is_in_byte_exchange(frame: FrameType | None) -> bool:
    while frame is not None and not frame.f_code.co_filename.endswith("host_values.py"):
        frame = frame.f_back
    return frame is not None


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


@pytest.mark.parametrize("kind", [dict, lambda state_dict: state_dict])
def test_no_python_call_per_tensor_in_a_description(kind: Callable[[Any], Any]) -> None:
    exchange = alone()

    def round_trip(tree: object) -> None:
        flat = flatten(tree, exchange, "test")
        check_rows(tree, flat.spec, flat.values, exchange, "test", splits=False)
        message = discovery.encode_tree(tree, flat)
        incoming = discovery.decode_tree(exchange, "test", message, flat.spec)
        unflatten(incoming.spec, flat.tensors)

    models = [nn.Sequential(*[nn.Linear(1, 1) for _ in range(count)]) for count in (2, 20)]
    few, many = (count_calls(round_trip, kind(model.state_dict())) for model in models)
    assert few == many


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


# ---- what's rejected -----------------------------------------------------------------------------


class Color(enum.IntEnum):
    RED = 1


class Name(str):
    __slots__ = ()


@pytest.mark.parametrize("item", [b"a", bytearray(1), {1}, frozenset(), 1j, Color.RED, Name(), len])
def test_other_types_are_rejected_with_their_path(item: object) -> None:
    kind = type(item).__name__
    with pytest.raises(ArgumentError, match=rf"got {kind} at tree\[1\]\['a'\]\[1\]"):
        alone().shift([0.5, {"a": (Path(), item)}])


@pytest.mark.parametrize("key", [b"a", Color.RED, Name(), (1, frozenset())])
def test_a_dict_with_other_keys_is_a_container(key: object) -> None:
    assert flatten([{"a": 1, key: 2}], alone(), "test").values in ([1, 2], [2, 1])


def test_attributes_of_a_live_object_are_checked() -> None:
    """Since Python 3.13, these values are stored in the object rather than in its dict."""

    class Sample:
        def __init__(self) -> None:
            self.mask = torch.ones(1)

    sample = Sample()
    assert len(flatten([vars(sample)], alone(), "test").tensors) == 1


def test_an_ordered_dict_in_a_list_keeps_its_type() -> None:
    rows = [OrderedDict(a=1)]
    assert repr(on_two_ranks(MOVES["broadcast"], rows)) == repr([rows] * 2)


def test_records_that_all_refer_to_their_list_are_rejected() -> None:
    rows: list[object] = []
    rows += [{"parent": rows} for _ in range(20)]
    with pytest.raises(ArgumentError, match="If a container contains itself"):
        alone().shift(rows)


# ---- malformed messages --------------------------------------------------------------------------


def with_header(payload: bytes) -> bytes:
    return struct.pack("<QI", len(payload), zlib.crc32(payload)) + payload


def assert_malformed(message: bytes, reason: str = "") -> None:
    match = f"test: another rank sent a malformed description: .*{reason}"
    with pytest.raises(ExchangeError, match=match):
        discovery.decode_values(alone(), "test", message, count=1)


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (pickle.dumps([OrderedDict()]), "refers to collections.OrderedDict"),
        (pickle.dumps([Path()]), "refers to pathlib"),
        (b"(ibuiltins\nlist\n.", "refers to builtins.list"),
        (b"\x82\x01.", "extension"),
        (b"])R.", "not callable"),
        (b"]K\x01aQ.", "not .*int"),  # A path that's a number.
        (b"]}Na.", "append"),
        (b"h\x05.", "[Mm]emo"),
        (b"\x8e" + struct.pack("<Q", 2**62), ""),  # More bytes than any machine has.
        (b"\x8c\x01\xff.", "utf-8"),
        (b"\x80\x09", "protocol"),
        (b"", "Ran out of input"),
        (pickle.dumps({}), "a value is not"),
        (pickle.dumps([{1}]), "a value is not"),
        (pickle.dumps([1, 2]), "expected 1 values, got 2"),
    ],
)
def test_bad_pickles_are_rejected(payload: bytes, reason: str) -> None:
    assert_malformed(with_header(payload), reason)


def test_damaged_messages_never_reach_the_unpickler() -> None:
    message = discovery.encode_values([[0.5, "a"]])
    assert_malformed(message + b".", "checksum")
    for index, byte in enumerate(message):
        assert_malformed(message[:index], "checksum")
        assert_malformed(message[:index] + bytes([byte ^ 1]) + message[index + 1 :], "checksum")
