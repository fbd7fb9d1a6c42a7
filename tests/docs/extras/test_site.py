"""Tests for the links from inline code to the reference. ``make docs`` checks the built site."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest
from sphinx.application import Sphinx

from docs._ext.links import find_entry

if TYPE_CHECKING:
    from pathlib import Path

ENTRIES = [
    "collectives",
    "collectives.Exchange",
    "collectives.Exchange.all_gather",
    "collectives.Exchange.exchange",
    "collectives.Exchange.gather",
    "collectives.Exchange.join",
    "collectives.Exchange.ring_pass",
    "collectives.Exchange.shift",
    "collectives.RankLocalParameters.clip_grad_norm_",
    "collectives.Pending.wait",
    "collectives.compat.neighbour_exchange",
    "collectives.functional.shift",
    "collectives.nn",
    "collectives.nn.ClipLoss",
    "collectives.parallel.context_parallel",
    "collectives.rank_local",
    "collectives.topology.Mesh.shift",
]


@pytest.mark.parametrize(
    ("code", "entry"),
    [
        ("rank_local", "collectives.rank_local"),
        ("ClipLoss", "collectives.nn.ClipLoss"),
        ("nn.ClipLoss", "collectives.nn.ClipLoss"),
        ("collectives.nn", "collectives.nn"),
        ("context_parallel(model, exchange)", "collectives.parallel.context_parallel"),
        ("ring_pass", "collectives.Exchange.ring_pass"),
        ("shift", "collectives.Exchange.shift"),
        ("Mesh.shift", "collectives.topology.Mesh.shift"),
        ("Exchange.join", "collectives.Exchange.join"),
        ("functional.shift(x).sum()", "collectives.functional.shift"),
        ("exchange.gather", "collectives.Exchange.gather"),
        ("self.exchange.shift(x)", "collectives.Exchange.shift"),
        ("pending.wait()", "collectives.Pending.wait"),
    ],
)
def test_name_is_linked(code: str, entry: str) -> None:
    assert find_entry(code, ENTRIES, page="tutorial") == entry


@pytest.mark.parametrize(
    "code",
    [
        "gather",
        "gather(x, 0)",
        "all_gather",
        "torch.gather",
        "dist.all_gather",
        "Trainer.fit",
        "exchange",
        "self.exchange",
        "self.ring_pass",
        "exchange.py",
        "change.shift",
        "wait()",
        "clip_grad_norm_",
        "neighbour_exchange",
        "torch.distributed.tensor.experimental.context_parallel",
        "rank_local=True",
        "shift has failed",
    ],
)
def test_doubtful_name_is_not_linked(code: str) -> None:
    assert find_entry(code, ENTRIES, page="tutorial") is None


def test_name_of_two_entries_is_not_linked() -> None:
    assert find_entry("ClipLoss", [*ENTRIES, "adapters.ClipLoss"], page="tutorial") is None


def test_page_decides_about_bare_names() -> None:
    assert find_entry("ClipLoss", ENTRIES, page="alternatives") is None
    assert find_entry("nn.ClipLoss", ENTRIES, page="alternatives") is not None
    assert find_entry("gather(x, 0)", ENTRIES, page="operations") == "collectives.Exchange.gather"
    assert find_entry("exchange", ENTRIES, page="operations") is None
    assert find_entry("shift", ENTRIES, page="reference/topology") is None


def test_only_our_names_in_running_text_become_links(tmp_path: Path) -> None:
    (tmp_path / "conf.py").write_text('extensions = ["docs._ext.links"]')
    (tmp_path / "index.rst").write_text(
        "``ClipLoss(heading)``\n"
        "=====================\n\n"
        "Replace open_clip's ``ClipLoss(theirs)`` by ``ClipLoss(ours)``.\n\n"
        ".. py:class:: collectives.nn.ClipLoss\n\n"
        "   Call ``ClipLoss(itself)``.\n"
    )
    app = Sphinx(tmp_path, tmp_path, tmp_path / "out", tmp_path / "cache", "xml", status=None)
    app.build()
    page = (tmp_path / "out/index.xml").read_text()
    assert re.findall(r"<reference .*?<literal>(.*?)</literal>", page) == ["ClipLoss(ours)"]
