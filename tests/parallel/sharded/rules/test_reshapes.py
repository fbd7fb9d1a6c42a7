"""A reshape finds splits exactly if they can give every element the owner that it had."""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import product

import numpy as np
import pytest

from collectives import Mesh
from collectives.parallel.sharded.dispatch import NoRuleError
from collectives.parallel.sharded.layout import Integers, Split
from collectives.parallel.sharded.rules.reshapes import reshape_splits
from collectives.topology._group import group_along

MESH = Mesh((2, 3))
PAIR = group_along(MESH, rank=0, axes=[0])
TRIPLE = group_along(MESH, rank=0, axes=[1])
SHAPES = [shape for shape in product(range(1, 25), repeat=3) if math.prod(shape) == 24]


def owners(splits: Mapping[int, Split], shape: tuple[int, ...]) -> Integers:
    """Return the rank that owns each element."""
    ranks = np.zeros(shape, np.int64)
    for dim, split in splits.items():
        # These are rank 0's groups, so summing their ranks gives the owner.
        by_row = np.take(split.group.ranks, np.repeat(split.owners, split.lengths))
        ranks += by_row[np.indices(shape)[dim]]
    return ranks


def varies_along_one_dim(ranks: Integers) -> bool:
    varying = [dim for dim in range(ranks.ndim) if np.diff(ranks, axis=dim).any()]
    return len(varying) == 1


@pytest.mark.sample("False")
@pytest.mark.parametrize("zigzag", [False, True])
def test_one_sharded_dimension(zigzag: bool) -> None:
    for old, new, dim in product(SHAPES, SHAPES, (-3, -2, -1)):
        if old[dim] < 3:
            continue
        splits = {dim: Split.even(TRIPLE, old[dim], zigzag=zigzag)}
        expected = owners(splits, old).reshape(new)
        if varies_along_one_dim(expected):
            assert np.array_equal(owners(reshape_splits(splits, old, new), new), expected)
        else:
            with pytest.raises(NoRuleError):
                reshape_splits(splits, old, new)


def test_two_sharded_dimensions_merge_and_separate_again() -> None:
    splits = {-2: Split.even(PAIR, 5), -1: Split.even(TRIPLE, 7)}
    merged = reshape_splits(splits, (2, 5, 7), (2, 35))
    assert list(merged) == [-1]
    assert np.array_equal(owners(merged, (2, 35)), owners(splits, (2, 5, 7)).reshape(2, 35))
    assert reshape_splits(merged, (2, 35), (2, 5, 7)) == splits


def test_a_single_row_or_one_with_gaps_moves_only_in_full() -> None:
    row = Split.even(PAIR, 1)
    assert reshape_splits({-2: row}, (1, 6), (1, 2, 3)) == {-3: row}
    with pytest.raises(NoRuleError, match="more than one row"):
        reshape_splits({-2: row}, (1, 6), (2, 3))

    rows = Split.even(PAIR, 4)
    assert reshape_splits({-2: rows}, (4, 6), (4, 2, 3), has_gaps=True) == {-3: rows}
    with pytest.raises(NoRuleError, match="slice with a step"):
        reshape_splits({-2: rows}, (4, 6), (24,), has_gaps=True)
