"""Tests for Topology.plot."""

from __future__ import annotations

import sys

import pytest
from matplotlib import pyplot

from collectives import Mesh, Ring, Schedule
from collectives.errors import ContextError
from collectives.topology import Topology
from tests.support.graphs import star


@pytest.mark.parametrize("size", [1, 2, 3, 8])
@pytest.mark.parametrize("make", [Ring, lambda size: Mesh((size, 2), periodic=True), star])
def test_every_rank_is_drawn(size: int, make: type[Ring]) -> None:
    topology: Topology = make(size)
    ax = topology.plot()
    texts = [text.get_text() for text in ax.texts]
    pyplot.close()
    assert set(texts) >= {str(rank) for rank in range(topology.size)}


def test_schedule_draws_each_step_on_the_given_axes() -> None:
    ax = pyplot.figure().subplots()
    assert Schedule.one_peer_exponential(8).plot(ax) is ax
    texts = [text.get_text() for text in ax.texts]
    pyplot.close()
    assert texts.count("7") == 3
    assert "step 2" in texts


def test_missing_matplotlib_error_names_the_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(ContextError, match="pip install matplotlib"):
        Ring(2).plot()
