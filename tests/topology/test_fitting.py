"""Tests rings and meshes that are written without a world size."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable
from dataclasses import FrozenInstanceError
from typing import Any

import pytest
import torch

from collectives import Adapter, Exchange, Graph, Mesh, Ring, Schedule
from collectives.errors import TopologyError
from collectives.testing import simulate
from collectives.topology import Topology

OPTIONS: Any = {"axes": ("y", "x"), "periodic": {"x": True}}


@pytest.mark.parametrize(
    ("topology", "fitted"),
    [
        (Ring(), Ring(3)),
        (Ring(periodic=False), Ring(2, periodic=False)),
        (Mesh((-1, 2), **OPTIONS), Mesh((3, 2), **OPTIONS)),
        (Mesh((-1, 2), **OPTIONS), Mesh((1, 1), **OPTIONS)),
        (Mesh((-1, -1)), Mesh((2, 2))),
        (lambda _: Ring(), Ring(2)),
    ],
)
def test_ranks_compare_the_fitted_topology(topology: Any, fitted: Topology) -> None:
    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(fitted if adapter.rank == 1 else topology, adapter)
        assert exchange.topology == fitted
        return exchange.all_gather(torch.tensor([exchange.rank])).tolist()

    assert simulate(fitted.size, program) == [list(range(fitted.size))] * fitted.size


def test_mesh_that_does_not_divide_the_ranks() -> None:
    with pytest.raises(TopologyError, match=r"\(-1, 2\) .*multiple of 2 .*got 3"):
        simulate(3, lambda adapter: Exchange(Mesh((-1, 2)), adapter).topology)


USES: dict[str, Callable[[Any], object]] = {
    "size": lambda topology: topology.size,
    "coords": lambda topology: topology.coords(0),
    "rank_of": lambda topology: topology.rank_of([0] * len(topology.shape)),
    "along": lambda topology: topology.along(0, 0),
    "shift": lambda topology: topology.shift(0, 0),
    "to_graph": lambda topology: topology.to_graph(),
    "spectral_gap": lambda topology: topology.spectral_gap(),
    "plot": lambda topology: topology.plot(),
    "cycle": lambda topology: Schedule.cycle([topology]),
}


@pytest.mark.parametrize("topology", [Ring(), Mesh((2, -1)), Mesh((-1, -1))], ids=repr)
@pytest.mark.parametrize("use", USES)
def test_size_is_unknown_until_fitted(use: str, topology: Topology) -> None:
    with pytest.raises(TopologyError, match=r"doesn't have a size .* Use exchange\.topology"):
        USES[use](topology)


@pytest.mark.parametrize("topology", [Ring(), Ring(periodic=False), Mesh((-1, 2))], ids=repr)
def test_copies_are_equal_and_immutable(topology: Any) -> None:
    from_repr = eval(repr(topology), {"Ring": Ring, "Mesh": Mesh})
    for other in (from_repr, pickle.loads(pickle.dumps(topology)), copy.deepcopy(topology)):
        assert {other} == {topology}
        assert other not in (Ring(1), Mesh((1, 2)), Graph(1, ()))
        with pytest.raises(FrozenInstanceError):
            other.shape = (4,)
        with pytest.raises(FrozenInstanceError):
            del other.shape


class NamedRing(Ring):
    """A user's subclass."""


def test_fitting_keeps_the_subclass() -> None:
    unfitted = NamedRing(periodic=False)
    fitted = simulate(3, lambda adapter: Exchange(unfitted, adapter).topology)
    assert fitted == [NamedRing(3, periodic=False)] * 3
    assert unfitted == NamedRing(periodic=False)
