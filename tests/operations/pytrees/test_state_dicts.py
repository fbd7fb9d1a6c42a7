"""Tests that a module's state dict keeps its metadata, by which modules decide how to load it."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from enum import Enum
from typing import Any

import pytest
import torch
from torch import nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, gather_samples
from tests.support.samples import Pair, on_ranks

OPERATIONS: dict[str, Callable[[Any, Any], Any]] = {
    "shift": lambda ring, x: ring.shift(x),
    "like": lambda ring, x: ring.shift(x, like=x),
    "discover": lambda ring, x: ring.shift(x, shapes="discover"),
    "custom": lambda ring, x: ring.shift(Pair(x, 1), shapes="discover").first,
    "async": lambda ring, x: ring.shift(x, async_op=True).wait(),
    "exchange": lambda ring, x: ring.exchange(to_left=x, to_right=x)[1],
    "permute": lambda ring, x: ring.permute(x, [(0, ring.size - 1)]),
    "ring_pass": lambda ring, x: list(ring.ring_pass(x))[-1][1],
    "neighbor_all_gather": lambda ring, x: ring.neighbor_all_gather(x)[0],
    "neighbor_all_to_all": lambda ring, x: ring.neighbor_all_to_all([x, x])[0],
    "neighbor_all_reduce": lambda ring, x: ring.neighbor_all_reduce(x),
    "broadcast": lambda ring, x: ring.broadcast(None if ring.rank else x, 0),
    "placeholder": lambda ring, x: ring.broadcast(x, 0, shapes="same"),
    "scatter": lambda ring, x: ring.scatter(None if ring.rank else x, 0),
    "gather": lambda ring, x: ring.gather(x, 0) or x,
    "all_gather": lambda ring, x: ring.all_gather(x),
    "all_reduce": lambda ring, x: ring.all_reduce(x),
    "reduce_scatter": lambda ring, x: ring.reduce_scatter(x),
    "all_to_all": lambda ring, x: ring.all_to_all(x),
    "fields": lambda ring, x: gather_samples([x], ring, ids=range(5), keep="first"),
    "records": lambda ring, x: gather_samples([[x]], ring, ids=[ring.rank])[-1],
}


def make_state(version: object = 2) -> Any:
    state: Any = nn.Sequential(nn.LayerNorm(5)).state_dict(keep_vars=True)
    state._metadata["0"] = {"version": version, "hook": {"sizes": [1, (2, 3)]}}
    return state


@torch.no_grad()
def check_operations(ring: Exchange) -> None:
    for name, operation in OPERATIONS.items():
        for version in (2, 2, 2, 3):
            state = make_state(version)
            result = operation(ring, {"nested": (state, None)})["nested"][0]
            expected = make_state(version)._metadata
            assert result._metadata == expected, name
            if result is not state:  # Only the destination of a gather has a result.
                result._metadata["0"]["hook"]["sizes"].clear()
                assert state._metadata == expected, name


@pytest.mark.sample("2")
@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_operations_keep_the_metadata(size: int) -> None:
    on_ranks(size)(check_operations)


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_operations_keep_the_metadata_on_real_ranks() -> None:
    check_operations(Exchange(Ring, RawDDPAdapter()))


@pytest.mark.ranks(2)
def test_observer_loads_a_broadcast() -> None:
    make_observer: Any = torch.ao.quantization.MinMaxObserver
    ring = Exchange(Ring, RawDDPAdapter())
    state: Any = None if ring.rank else make_observer(eps=0.25).state_dict()
    observer = make_observer()
    observer.load_state_dict(ring.broadcast(state, 0))
    assert observer.eps == 0.25


def test_discovery_gives_the_versions_of_the_sender() -> None:
    @on_ranks(2)
    def _(ring: Exchange) -> None:
        result = ring.shift(make_state(ring.rank), shapes="discover")
        assert result._metadata["0"]["version"] == 1 - ring.rank


@pytest.mark.parametrize("other", [make_state(3), OrderedDict(make_state())])
def test_local_metadata_is_kept_without_discovery(other: Any) -> None:
    @on_ranks(2)
    def _(ring: Exchange) -> None:
        state = other if ring.rank else make_state()
        assert vars(ring.shift(state)) == vars(state)


def test_metadata_may_be_none() -> None:
    @on_ranks(2)
    def _(ring: Exchange) -> None:
        state = make_state()
        state._metadata = None
        torch.testing.assert_close(ring.broadcast(state, 0), state)


def test_each_result_owns_its_metadata() -> None:
    @on_ranks(2)
    def _(ring: Exchange) -> None:
        state = make_state()
        pending = ring.exchange(to_left=state, to_right=state, async_op=True)
        left, right = pending.wait()
        left._metadata["0"].clear()
        assert right._metadata == make_state()._metadata


def test_copies_of_a_finished_handle_keep_the_metadata() -> None:
    @on_ranks(2)
    def _(ring: Exchange) -> None:
        state = make_state()
        pending: Any = ring.shift(state, async_op=True)
        _ = pending.wait()
        assert deepcopy(pending).wait()._metadata == state._metadata
        wrapped = replace(pending, _anchor=pending._anchor.clone())  # DDP and FSDP2 do this.
        assert wrapped.wait()._metadata == state._metadata


@pytest.mark.parametrize("notes", [{"version": object()}, 2])
def test_objects_in_the_metadata_are_dropped(notes: object) -> None:
    @on_ranks(2)
    def _(ring: Exchange) -> None:
        state = make_state()
        state._metadata["0"] = notes
        assert not ring.broadcast(state, 0)._metadata.get("0")


class Kind(Enum):
    A = 1


@pytest.mark.parametrize(
    ("metadata", "expected"),
    [
        ("text", {}),
        ([1, 2], {}),
        (torch.ones(2), {}),
        ({Kind.A: {"version": 1}, "": {"version": 2}}, {"": {"version": 2}}),
        ({"": {Kind.A: 1, "version": 2}}, {"": {"version": 2}}),
    ],
    ids=["str", "list", "tensor", "enum module", "enum key"],
)
def test_unusual_metadata_is_dropped(metadata: object, expected: object) -> None:
    @on_ranks(2)
    @torch.no_grad()
    def _(ring: Exchange) -> None:
        state = make_state()
        state._metadata = metadata
        for name, operation in OPERATIONS.items():
            result = operation(ring, state)
            assert list(result) == list(state), name
            if result is not state:  # Only the destination of a gather has a result.
                assert getattr(result, "_metadata", {}) == expected, name


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_compiled_rank_exchanges_with_an_eager_rank(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    shift = torch.compile(lambda x: ring.shift(x), backend="eager", disable=rank == 0)  # noqa: PLW0108
    with torch.no_grad():
        torch.testing.assert_close(shift(make_state()), make_state())
