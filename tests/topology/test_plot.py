"""Pictures of topologies, and of what ranks did when."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import pytest
import torch
from matplotlib import pyplot

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Graph, Mesh, Ring, Schedule, __main__
from collectives.errors import ContextError
from collectives.topology import Topology


@pytest.mark.parametrize("size", [1, 2, 3, 8, 64])
@pytest.mark.parametrize("make", [Ring, lambda size: Mesh((size, 2), periodic=True), Graph.star])
def test_every_rank_is_drawn(size: int, make: type[Ring]) -> None:
    topology: Topology = make(size)
    ax = topology.plot()
    texts = [text.get_text() for text in ax.texts]
    pyplot.close()
    assert set(texts) >= {str(rank) for rank in range(topology.size)}


def test_a_schedule_is_drawn_step_by_step_where_one_asks() -> None:
    mine = pyplot.figure().subplots()
    assert Schedule.one_peer_exponential(8).plot(mine) is mine
    texts = [text.get_text() for text in mine.texts]
    pyplot.close()
    assert texts.count("7") == 3
    assert "step 2" in texts


def test_without_matplotlib_the_error_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(ContextError, match="pip install matplotlib"):
        Ring(2).plot()


@pytest.mark.ranks(2)
def test_the_timeline_shows_who_waits_for_a_late_rank(
    rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    exchange.all_reduce(torch.zeros(1))  # both begin together
    time.sleep(0.2 * rank)
    exchange.shift(torch.zeros(1))
    exchange.flight_record().save(tmp_path)
    exchange.all_reduce(torch.zeros(1))  # both have saved
    if rank == 1:
        return
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["collectives", "timeline", "."])
    assert __main__.main() == 0
    assert Path("timeline.png").read_bytes().startswith(b"\x89PNG")
    events = json.loads(Path("timeline.json").read_text())["traceEvents"]
    of_0, of_1 = (e for e in events if e["name"] == "waits in shift #2")
    assert of_0["dur"] > 100_000 > of_1["dur"]  # microseconds
    assert "sends to ranks [1]" in of_0["args"]["exchange"]
