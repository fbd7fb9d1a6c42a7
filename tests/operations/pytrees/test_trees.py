"""Tests for exchanging pytrees and for detecting pytrees that differ between ranks."""

from __future__ import annotations

import dataclasses
from argparse import Namespace
from collections import OrderedDict, UserDict, defaultdict, deque
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.testing import simulate
from tests.support.trees import Block, Quantity, common_trees


def all_trees(rank: int) -> list[object]:
    a, b = torch.tensor(rank), torch.full((2,), rank + 0.5)
    return [
        *common_trees(a, b),
        {1: a, "a": b, (1, 2): None},
        defaultdict[str, object](list, {"a": a}),
        UserDict(b=a, a=b),
        deque([a, b]),
        b.sort(),
        (),
    ]


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_structure_is_preserved(size: int) -> None:
    @torch.no_grad()
    def program(adapter: Adapter) -> str:
        exchange = Exchange(Ring, adapter)
        return repr([exchange.shift(tree) for tree in all_trees(exchange.rank)])

    assert simulate(size, program) == [repr(all_trees((r - 1) % size)) for r in range(size)]


@pytest.mark.parametrize("kind", [dict, OrderedDict, UserDict])
def test_key_order_and_devices_may_differ_between_ranks(kind: Any) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        items = [("a", torch.tensor(1)), ("b", torch.tensor(2))][:: -1 if exchange.rank else 1]
        static = (torch.device("cuda", exchange.rank), kind, lambda: None, Path("data"))
        received: Any = exchange.shift(Quantity(kind(items), static))
        assert list(received.value.items()) == items

    simulate(2, program)


def test_paths_are_sent_like_strings() -> None:
    paths = [Path("a", "0.png"), Path("b", "1.png")]

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        own = paths[exchange.rank]
        assert exchange.shift({"path": own}) == {"path": paths[1 - exchange.rank]}
        assert exchange.all_gather([own]) == paths
        with pytest.raises(ArgumentError, match="only tensors and numbers can be reduced"):
            _ = exchange.all_reduce(own, "max")

    simulate(2, program)


@dataclasses.dataclass
class Image:
    pixels: Tensor

    def __post_init__(self) -> None:
        self.pixels = self.pixels / 255

    @cached_property
    def rows(self) -> int:
        return len(self.pixels)


@dataclasses.dataclass(frozen=True, slots=True)
class Scaled:
    x: Tensor
    scale: dataclasses.InitVar[float]

    def __post_init__(self, scale: float) -> None:
        self.x.mul_(scale)


@pytest.mark.parametrize("compiled", [False, True])
def test_post_init_does_not_run_again(compiled: bool) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(alone=True))
    assert exchange.size == 1

    def gather(image: Image, scaled: Scaled) -> tuple[Image, Scaled]:
        return exchange.all_gather((image, scaled), shapes="same")

    run = torch.compile(gather, fullgraph=True, backend="eager") if compiled else gather
    image, scaled = run(Image(torch.tensor([255.0])), Scaled(torch.ones(1), 2.0))
    assert image.pixels == 1
    assert scaled.x == 2


def test_attribute_of_a_dataclass_must_be_a_field_or_a_property() -> None:
    def program(adapter: Adapter, attribute: str) -> int:
        image = Image(torch.ones(3))
        setattr(image, attribute, 3)
        return Exchange(Ring, adapter).all_gather(image).rows

    assert simulate(2, program, "rows") == [6, 6]
    with pytest.raises(ArgumentError, match=r"'height' of the Image .* make it a property"):
        simulate(2, program, "height")


@pytest.mark.parametrize("unit", [np.ones(2), torch.ones(2), Namespace(name="m")])
def test_static_data_that_cannot_be_compared_is_rejected(unit: object) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        with pytest.raises(ArgumentError, match=r"static data of the Quantity .* as children"):
            exchange.shift(Quantity(X, {"unit": [Block(unit)]}))
        received = exchange.shift(Quantity([X, np.array(exchange.rank)], None))
        assert received.value == [X, 1 - exchange.rank]

    simulate(2, program)


@pytest.mark.parametrize("base", [dict, UserDict, list, tuple])
def test_attribute_of_a_container_subclass_is_rejected(base: type) -> None:
    kind = type("Batch", (base,), {"epoch": 0})

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        batch = kind([("x", X)])
        assert exchange.shift(batch) == batch
        batch.epoch = exchange.rank
        with pytest.raises(ArgumentError, match=r"attribute 'epoch' of the Batch .* as a dict"):
            exchange.shift(batch)
        received = exchange.shift({"items": base(batch), "epoch": batch.epoch})
        assert received["epoch"] == 1 - exchange.rank

    simulate(2, program)


X = torch.ones(1)
LAYERS = {f"encoder.layers.{i}.weight": X for i in range(8)}
MISMATCHES = {
    "last key of many": ({**LAYERS, "image": X}, {**LAYERS, "text": X}),
    "key type": ({1: X}, {"1": X}),
    "last shape of many": ([X] * 20, [*[X] * 19, X[None]]),
    "position of None": ([*[X] * 99, None, X], [*[X] * 99, X, None]),
    "static data": (Quantity(X, {"unit": "m"}), Quantity(X, {"unit": "km"})),
    "static path": (Quantity(X, Path("a")), Quantity(X, Path("b"))),
}


@pytest.mark.parametrize("operation", ["shift", "all_reduce", "neighbor_all_reduce"])
@pytest.mark.parametrize("case", MISMATCHES)
@pytest.mark.parametrize("size", [2, 3])
def test_different_structures_raise_a_mismatch(size: int, case: str, operation: str) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        _ = getattr(exchange, operation)(MISMATCHES[case][exchange.rank == 1])

    with pytest.raises(ExchangeMismatch):
        simulate(size, program)
