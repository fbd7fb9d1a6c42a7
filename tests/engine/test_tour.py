"""Tests that the tour in ``docs/inside.md`` describes the code that a shift runs."""

from __future__ import annotations

import gc
import pkgutil
import re
import sys
from pathlib import Path
from types import FrameType

import pytest
import torch

import collectives
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from tests.support.docs import ROOT
from tests.support.systems import needs_linux

PACKAGE = Path(collectives.__file__).parent
QUOTED = re.compile(r"`([^`]+)`")
TO_READ = "The files to read, in order"
OTHERS = "The other files on the path"


def table(heading: str) -> list[tuple[list[str], list[str]]]:
    """Return the names in the first two cells of each row of the table under a heading."""
    page = (ROOT / "docs/inside.md").read_text("utf-8")
    section = page.split(f"### {heading}\n")[1].partition("\n#")[0]
    rows = [line.split("|") for line in section.splitlines() if line.startswith("| `")]
    assert rows
    return [(QUOTED.findall(row[1]), QUOTED.findall(row[2])) for row in rows]


def test_functions_of_the_tour_exist() -> None:
    for (file,), names in table(TO_READ):
        module = "collectives." + file.removesuffix(".py").replace("/", ".")
        for name in names:
            assert pkgutil.resolve_name(f"{module}:{name}").__module__ == module


@needs_linux("the transport between ranks on one host")
@pytest.mark.ranks(2)
def test_tour_names_the_files_that_a_shift_runs_through(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    x = torch.full((4,), float(rank), requires_grad=True)
    traced = set()

    def step() -> None:
        exchange.join(exchange.shift(x).sum()).backward()

    def record(frame: FrameType, *_: object) -> None:
        path = Path(frame.f_code.co_filename)
        if path.is_relative_to(PACKAGE):
            traced.add(path.relative_to(PACKAGE).as_posix())

    for _ in range(20):  # The first steps connect, fill the caches and run further checks.
        step()
    gc.collect()  # The finalizers of earlier objects must not run during the trace.
    sys.setprofile(record)
    try:
        step()
    finally:
        sys.setprofile(None)
    assert traced == {file for files, _ in table(TO_READ) + table(OTHERS) for file in files}
