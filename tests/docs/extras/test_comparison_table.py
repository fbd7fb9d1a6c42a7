"""Runs each cell of the comparison table in ``docs/alternatives.md`` on two DDP ranks.

The README's table has to agree with these cells.
"""

from __future__ import annotations

import faulthandler
import logging
import multiprocessing
import os
import re
import signal
import warnings
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
import torch.distributed as dist
from torch import Tensor
from torch.utils.data import DataLoader

from tests.support.comparison_table import (
    CASES,
    RIVALS,
    Call,
    Case,
    Model,
    our_exchange,
    our_gather,
)
from tests.support.docs import ROOT, table
from tests.support.lightning_runners import make_runtime


def train(case: Case, call: Call, rank: int, folder: Path) -> None:
    """Train as one rank, and write the outcome and this library's warnings to files."""
    faulthandler.disable()  # Its stack dump can turn an abort into a segmentation fault.
    logging.getLogger("collectives").addHandler(logging.FileHandler(folder / "warnings"))
    warnings.simplefilter("ignore")  # torch deprecates the function that Lightning calls.
    timeout = timedelta(seconds=13)  # This library warns after 10 s.
    dist.init_process_group("gloo", f"file://{folder}/store", timeout, world_size=2, rank=rank)
    model = Model(case, call)
    loader: DataLoader[Tensor] = DataLoader([case.batch(rank)] * 2, batch_size=None)  # type: ignore[arg-type]
    try:
        make_runtime("Trainer", max_epochs=1).fit(model, loader)
    except Exception as error:  # noqa: BLE001 - Any error is an outcome.
        model.outcome = f"{type(error).__name__}: {error}"
    (folder / str(rank)).write_text(model.outcome)
    os._exit(0)


def observe(case: Case, call: Call, folder: Path) -> str:
    """Run two ranks, and describe what happens in the words of the table."""
    folder.mkdir()
    fork = multiprocessing.get_context("fork")
    ranks = [fork.Process(target=train, args=(case, call, rank, folder)) for rank in range(2)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()  # The marker `ranks` ends these processes at its timeout.
    if any(process.exitcode == -signal.SIGABRT for process in ranks):
        return "Crashes"
    reports = [(folder / str(rank)).read_text() for rank in range(2)]
    text = "\n".join(reports)
    if re.search("timed out|ExchangeTimeout", text, re.IGNORECASE):
        if re.search(rf"{Path(__file__).name}:\d+", (folder / "warnings").read_text()):
            return "Hangs until the timeout, but logs the call site"
        return "Hangs silently until the timeout"
    if all(report.startswith("ExchangeMismatch") for report in reports):
        if all(" float16" in report and " bfloat16" in report for report in reports):
            return "Raises an error that shows both dtypes"
        return '`exchange` needs `shapes="discover"`' if "shapes='discover'" in text else text
    if "Silently returns wrong values" in reports:  # Then the gradients do not matter.
        return "Silently returns wrong values"
    return ", ".join(sorted(set(reports) - {"Works"})) or "Works"


def read_table() -> dict[str, dict[str, str]]:
    """Return the text of the cells, by row and column."""
    text = (ROOT / "docs/alternatives.md").read_text(encoding="utf-8")
    section = text.partition("## When ranks don't match")[2].partition("\n## ")[0]
    lines = [line for line in section.splitlines() if line.startswith("| ")]
    (_, *columns), *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return {row: dict(zip(columns, cells, strict=True)) for row, *cells in rows}


def test_every_cell_has_a_test() -> None:
    columns = {row: list(cells) for row, cells in read_table().items()}
    assert columns == {row: ["This library", *RIVALS] for row in CASES}


def test_readme_only_repeats_tested_cells() -> None:
    *mismatches, (_, ours, theirs) = table("README.md", "Why not Lightning's gather?")
    tested = read_table()
    for row, *cells in mismatches:
        of_our_gather = tested[row]["This library"].partition(";")[0]
        assert cells == [of_our_gather, tested[row]["Lightning's `self.all_gather`"]]

    # test_comparison_with_lightning in tests/data/test_resuming.py measures these results.
    rows = table("benchmarks/README.md", "Other measurements")
    our_result, their_result = (result for what, result, _ in rows if what.startswith("Resuming"))
    assert ours.endswith("continues exactly")
    assert our_result.startswith("0 extra samples, 0 skipped")
    assert theirs.endswith("repeats and skips samples")
    assert re.match(r"[1-9]\d* extra samples, [1-9]\d* skipped", their_result)


@pytest.mark.matrix
@pytest.mark.ranks(1, backend=None, timeout=60)  # Unlike pytest's process, a rank can fork safely.
@pytest.mark.parametrize("column", RIVALS, ids=[call.__name__ for call in RIVALS.values()])
@pytest.mark.parametrize("row", CASES)
def test_cell_of_a_rival(row: str, column: str, tmp_path: Path) -> None:
    assert observe(CASES[row], RIVALS[column], tmp_path / "run") == read_table()[row][column]


@pytest.mark.matrix
@pytest.mark.ranks(1, backend=None, timeout=90)
@pytest.mark.parametrize("row", CASES)
def test_our_cell_applies_to_all_gather_and_exchange(row: str, tmp_path: Path) -> None:
    outcome = observe(CASES[row], our_gather, tmp_path / "gather")
    of_exchange = observe(CASES[row], our_exchange, tmp_path / "exchange")
    if of_exchange != outcome:
        discovering = partial(our_exchange, shapes="discover")
        assert observe(CASES[row], discovering, tmp_path / "discover") == outcome
        outcome = f"{outcome}; {of_exchange}"
    assert outcome == read_table()[row]["This library"]
