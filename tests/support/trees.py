"""Pytrees with every common kind of container."""

from __future__ import annotations

import dataclasses
from collections import OrderedDict
from typing import NamedTuple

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
