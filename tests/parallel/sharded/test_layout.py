"""Each method of a split agrees with the same operation on a list of the rows' owners."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from collectives import Mesh, Ring
from collectives.nn import zigzag
from collectives.parallel.sharded.layout import Layout, Split, concatenate, merge, overlay
from collectives.topology._group import group_along

RING = group_along(Ring(3), rank=1, axes=[0])
GRID = group_along(Mesh((2, 3)), rank=4, axes=[0, 1])
EXCHANGE: Any = object()  # A layout never uses it.

owner_lists = st.lists(st.integers(0, 2), max_size=12)
repeatable = settings(derandomize=True, deadline=None, database=None)


def split_of(owners: list[int]) -> Split:
    return Split(RING, owners, lengths=[1] * len(owners))


def owners_of(split: Split) -> list[int]:
    return [int(owner) for owner in np.repeat(split.owners, split.lengths)]


def test_empty_runs_are_dropped_and_adjacent_ones_joined() -> None:
    split = Split(RING, owners=[2, 0, 2, 1, 1, 0], lengths=[1, 0, 2, 3, 1, 0])
    assert split.owners.tolist() == [2, 1]
    assert split.bounds.tolist() == [0, 3, 7]
    assert split.counts == [0, 4, 3]
    assert (split.size, split.count) == (7, 4)


@repeatable
@given(owner_lists)
def test_rows_of_each_owner(owners: list[int]) -> None:
    split = split_of(owners)
    assert owners_of(split) == owners
    for position in range(3):
        assert split.counts[position] == owners.count(position)
    for row in range(len(owners) + 1):
        assert split.count_before(row) == owners[:row].count(RING.position)


def test_splits_are_equal_only_if_all_rows_have_the_same_owner() -> None:
    split = split_of([0, 1, 0, 0, 1])
    assert split == Split(RING, [0, 1, 0, 1], [1, 1, 2, 1])
    assert hash(split) == hash(split_of([0, 1, 0, 0, 1]))
    assert split != split_of([0, 0, 1, 0, 1])  # Only the bounds differ.
    assert split_of([0, 1]) != split_of([1, 0])  # Only the owners differ.
    assert split != Split(group_along(Ring(3), 2, [0]), split.owners, split.lengths)


@pytest.mark.parametrize("size", range(14))
def test_even_splits_are_those_that_the_documentation_promises(size: int) -> None:
    rows = torch.arange(size)
    for position in range(3):
        plain = np.array(owners_of(Split.even(RING, size)))
        expected = range(size * position // 3, size * (position + 1) // 3)
        assert np.flatnonzero(plain == position).tolist() == list(expected)
        if size >= 6:
            balanced = np.array(owners_of(Split.even(RING, size, zigzag=True)))
            expected_rows = zigzag(rows, position, 3, dim=0).tolist()
            assert np.flatnonzero(balanced == position).tolist() == expected_rows


@repeatable
@given(owner_lists, st.integers(0, 13), st.integers(0, 13), st.integers(1, 4))
def test_sliced(owners: list[int], start: int, stop: int, step: int) -> None:
    split = split_of(owners)
    part = split.sliced(range(len(owners))[start:stop:step])
    assert owners_of(part) == owners[start:stop:step]
    assert part.origin is split


@repeatable
@given(owner_lists, st.integers(0, 3), st.integers(1, 3))
def test_tiled_is_the_split_of_the_flattened_tensor(
    owners: list[int], repeats: int, row_size: int
) -> None:
    elements = torch.tensor(owners).view(1, len(owners), 1).expand(repeats, -1, row_size)
    assert owners_of(split_of(owners).tiled(repeats, row_size)) == elements.flatten().tolist()


@repeatable
@given(owner_lists, owner_lists)
def test_concatenate(first: list[int], second: list[int]) -> None:
    assert concatenate([split_of(first), split_of(second)]) == split_of(first + second)


@repeatable
@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2)), max_size=12))
def test_overlay(pairs: list[tuple[int, int]]) -> None:
    old = [owner for owner, _ in pairs]
    new = [owner for _, owner in pairs]
    lengths, owners = overlay([split_of(old), split_of(new)])
    assert [np.repeat(x, lengths).tolist() for x in owners] == [old, new]


@repeatable
@given(st.lists(st.integers(0, 5), min_size=1, max_size=12))
def test_factors_are_the_coordinates_of_the_owners(owners: list[int]) -> None:
    split = Split(GRID, owners, [1] * len(owners))
    rows, columns = split.factors()
    assert owners_of(rows) == [owner // 3 for owner in owners]
    assert owners_of(columns) == [owner % 3 for owner in owners]
    assert (rows.group.ranks, columns.group.ranks) == ((1, 4), (3, 4, 5))
    assert merge([columns, rows]) == split


HEIGHT = Split.consecutive(GRID.along([0]), [3, 4])
WIDTH = Split.consecutive(GRID.along([1]), [2, 0, 3])
FIELD = Layout(EXCHANGE, {-3: HEIGHT, -1: WIDTH})


def test_shapes() -> None:
    assert FIELD.local_shape((2, 7, 9, 5)) == [2, 4, 9, 0]
    assert FIELD.global_shape((2, 4, 9, 0)) == [2, 7, 9, 5]
    assert (FIELD.axes, FIELD.shard_count) == ((0, 1), 6)
    assert FIELD.has_empty_shards()
    assert not FIELD.only([-3]).has_empty_shards()


def test_renumbering_dimensions() -> None:
    assert FIELD.without([-3]) == FIELD.only([-1]) == Layout(EXCHANGE, {-1: WIDTH})
    assert FIELD.moved({-3: -1, -2: -2}).splits == {-1: HEIGHT}
    assert FIELD.squeezed([-2]).splits == {-2: HEIGHT, -1: WIDTH}
    assert FIELD.squeezed([-4]) == FIELD
    assert FIELD.squeezed([-1, -2]).splits == {-1: HEIGHT}


def test_matching_drops_the_dimensions_that_are_broadcast() -> None:
    assert FIELD.matching((7, 1, 5)) is FIELD
    assert FIELD.matching((7, 9, 1)).splits == {-3: HEIGHT}
    assert FIELD.matching((5,)).splits == {-1: WIDTH}
    assert FIELD.matching(()) == FIELD.unsharded()


def test_extended_uses_each_dimension_and_each_axis_once() -> None:
    rows = FIELD.only([-3])
    assert rows.extended(FIELD) == FIELD
    assert rows.extended(Layout(EXCHANGE, {-3: WIDTH})) is rows
    assert rows.extended(Layout(EXCHANGE, {-2: HEIGHT})) is rows
    other_exchange: Any = object()
    assert rows.extended(Layout(other_exchange, {-1: WIDTH})) is rows
