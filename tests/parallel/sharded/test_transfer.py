"""Redistribution leaves each rank with its rows under the new layout, and sends no more."""

from __future__ import annotations

import random
from itertools import product

import numpy as np
import pytest
import torch

from collectives import Adapter, Exchange, Mesh, Ring
from collectives.parallel.sharded.layout import Layout, Split
from collectives.parallel.sharded.transfer import redistribute
from collectives.testing import simulate
from collectives.topology._group import group_along

FULL = torch.arange(60.0 * 7).view(60, 7)
# Each maps dimensions to the mesh axes that share them.
PLACEMENTS = [
    {},
    {-2: [0]},
    {-1: [0]},
    {-2: [1]},
    {-2: [0, 1]},
    {-2: [0], -1: [1]},
    {-2: [1], -1: [0]},
]


def random_layout(exchange: Exchange, placement: dict[int, list[int]], seed: int) -> Layout:
    generator = random.Random(seed)
    splits = {}
    for dim, axes in placement.items():
        group = group_along(exchange.topology, exchange.rank, axes)
        owners = generator.choices(range(len(group.ranks)), k=FULL.size(dim))
        splits[dim] = Split(group, owners, lengths=[1] * len(owners))
    return Layout(exchange, splits)


def rows_under(layout: Layout) -> torch.Tensor:
    local = FULL
    for dim, split in layout.splits.items():
        rows = np.flatnonzero(np.repeat(split.is_local, split.lengths))
        local = local.index_select(dim, torch.from_numpy(rows))
    return local


@pytest.mark.sample("0")
@pytest.mark.parametrize("seed", range(3))
def test_any_layout_becomes_any_other(seed: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Mesh((2, 3)), adapter)
        for old, new in product(PLACEMENTS, repeat=2):
            source = random_layout(exchange, old, seed)
            target = random_layout(exchange, new, seed + 100)
            actual = redistribute(rows_under(source), source, target)
            assert actual.equal(rows_under(target)), (old, new)

    simulate(6, program)


def test_only_the_rows_whose_owner_changes_are_sent() -> None:
    def program(adapter: Adapter) -> float:
        exchange = Exchange(Ring, adapter)
        group = group_along(exchange.topology, exchange.rank, [0])
        source = Layout(exchange, {-2: Split.consecutive(group, [23, 17, 20])})
        target = Layout(exchange, {-2: Split.even(group, 60)})
        redistribute(rows_under(source), source, target)
        return exchange.stats()["bytes_sent"] / FULL[0].nbytes

    assert simulate(3, program) == [3, 0, 0]
