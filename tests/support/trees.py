"""Pytrees with every common kind of container."""

from __future__ import annotations

import dataclasses
import math
from collections import OrderedDict
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from collectives import Received


class Pair(NamedTuple):
    first: object
    second: object


@dataclasses.dataclass
class Block:
    data: object
    mask: object = None


class Quantity:
    """A registered class whose unit is static data."""

    def __init__(self, value: object, unit: object) -> None:
        self.value, self.unit = value, unit

    def __repr__(self) -> str:
        return f"Quantity({self.value}, {self.unit})"


pytree.register_pytree_node(
    Quantity, lambda q: ([q.value], q.unit), lambda values, unit: Quantity(next(iter(values)), unit)
)


def common_trees(a: Tensor, b: Tensor) -> list[object]:
    return [
        [a, {"b": {"z": None, "y": b}, "a": (a,)}],
        OrderedDict(b=a, a=b),
        Pair(a, [b]),
        Block({"k": [a, Block(None, b)]}),
        Quantity({"b": a, "a": Block(b)}, ("m", 2)),
        Received(a, (b,)),
        None,
    ]


def make_batch(rows: int, device: torch.device | str = "cpu") -> dict[Any, Any]:
    return {
        "x": torch.arange(2.0 * rows, device=device).view(rows, 2),
        "labels": torch.arange(rows, dtype=torch.int16),
        "files": [f"ü\n{row}.png" for row in range(rows)],
        "options": OrderedDict(z=(0.9, True), a=None, big=2**70, low=-math.inf),
        7: [[1, 2], [], [None, "a"], {}],
    }
