"""Tests for ``python -m collectives timeline``."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import pytest
import torch

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, __main__


@pytest.mark.ranks(2)
def test_timeline_shows_the_wait_for_a_straggler(
    rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    exchange.all_reduce(torch.zeros(1))  # This acts as a barrier.
    time.sleep(1.0 * rank)
    exchange.shift(torch.zeros(1))
    exchange.flight_record().save(tmp_path)
    exchange.all_reduce(torch.zeros(1))  # Wait until both records are saved.
    if rank == 1:
        return
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["collectives", "timeline", "."])
    assert __main__.main() == 0
    assert Path("timeline.png").read_bytes().startswith(b"\x89PNG")
    events = json.loads(Path("timeline.json").read_text())["traceEvents"]
    early, late = (e for e in events if e["name"] == "wait in shift #2")
    assert early["dur"] > late["dur"]
    assert "sends to ranks [1]" in early["args"]["exchange"]
