"""Runs each cell of the README's comparison table in ``training_step``, on two ranks under DDP."""

from __future__ import annotations

import faulthandler
import logging
import multiprocessing
import os
import re
import signal
import warnings
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.distributed import _functional_collectives
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring
from examples.demo import neighbour_exchange_bidir
from tests.support.docs import ROOT
from tests.support.lightnings import make_runtime

pytestmark = pytest.mark.matrix


class Case(NamedTuple):
    """What each of the two ranks does."""

    batch_sizes: tuple[int, int] = (2, 2)
    dtypes: tuple[torch.dtype, torch.dtype] = (torch.float32, torch.float32)
    calls: tuple[bool, bool] = (True, True)
    uses_result: tuple[bool, bool] = (True, True)

    def batch(self, rank: int) -> Tensor:
        return torch.full((self.batch_sizes[rank], 3), rank + 2.0)


CASES = {
    "All ranks do the same": Case(),
    "The batch sizes differ": Case(batch_sizes=(2, 3)),
    "One rank sends fp16, and one bf16": Case(dtypes=(torch.float16, torch.bfloat16)),
    "One rank's loss ignores the result": Case(uses_result=(True, False)),
    "Only one rank makes the call": Case(calls=(True, False), uses_result=(True, False)),
}
Call = Callable[[Any, Tensor], Tensor]  # A call returns the tensor of the other rank.


def other_rows(gathered: Tensor, x: Tensor) -> Tensor:
    return gathered[len(x) :] if dist.get_rank() == 0 else gathered[: -len(x)]


def our_gather(module: Any, x: Tensor) -> Tensor:
    return other_rows(module.ring.all_gather(x), x)


def our_exchange(module: Any, x: Tensor, **options: str) -> Tensor:
    from_left: Tensor = module.ring.exchange(to_left=x, to_right=x, **options)[0]
    return from_left


def lightning_gather(module: Any, x: Tensor) -> Tensor:
    return other_rows(module.all_gather(x, sync_grads=True).flatten(0, 1), x)


def functional_gather(_: Any, x: Tensor) -> Tensor:
    functions = vars(_functional_collectives)  # Older versions of torch have only the second name.
    gather = functions.get("all_gather_single") or functions["all_gather_tensor_autograd"]
    return other_rows(gather(x, 0, dist.group.WORLD), x)


def copied_exchange(_: Any, x: Tensor) -> Tensor:
    other = 1 - dist.get_rank()
    return neighbour_exchange_bidir(other, other, x, x)[0]


RIVALS: dict[str, Call] = {
    "Lightning's gather with gradients": lightning_gather,
    "torch's functional all-gather": functional_gather,
    "The function copied from open_clip": copied_exchange,
}


class Model(LightningModule):
    """Checks what a rank receives, and the gradient of what the rank sends."""

    def __init__(self, case: Case, call: Call) -> None:
        super().__init__()
        self.case, self.call = case, call
        self.weight = nn.Parameter(torch.ones(()))
        self.outcome = "Works"
        if call not in RIVALS.values():  # The rivals run without our adapter.
            self.ring = Exchange(Ring, LightningAdapter(self))

    def training_step(self, batch: Tensor) -> Tensor:
        rank = self.global_rank
        x = (self.weight * batch).to(self.case.dtypes[rank])
        x.register_hook(self.check_gradient)
        loss = x.float().sum()
        if self.case.calls[rank]:
            received = self.call(self, x).float()
            if self.case.uses_result[rank]:
                loss = loss + 2 * received.sum()
                if not torch.equal(received, self.case.batch(1 - rank)):
                    self.outcome = "Silently wrong values"
        return loss

    def check_gradient(self, gradient: Tensor) -> None:
        expected = 1 + 2 * self.case.uses_result[1 - self.global_rank]
        if self.outcome == "Works" and not (gradient == expected).all():
            is_local = (gradient == 1).all()
            self.outcome = "Silently drops gradients" if is_local else "Silently wrong gradients"

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.0)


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
        return "A process crashes"
    reports = [(folder / str(rank)).read_text() for rank in range(2)]
    text = "\n".join(reports)
    if re.search("timed out|ExchangeTimeout", text, re.IGNORECASE):
        if re.search(rf"{Path(__file__).name}:\d+", (folder / "warnings").read_text()):
            return "Hangs; a warning names the line"
        return "Hangs silently until the timeout"
    if all(report.startswith("ExchangeMismatch") for report in reports):
        if all(" float16" in report and " bfloat16" in report for report in reports):
            return "An error shows both dtypes"
        return '`exchange` needs `shapes="discover"`' if "shapes='discover'" in text else text
    if "Silently wrong values" in reports:  # Then the gradients do not matter.
        return "Silently wrong values"
    return ", ".join(sorted(set(reports) - {"Works"})) or "Works"


def read_table() -> dict[str, dict[str, str]]:
    """Return the text of the cells, by row and column."""
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    section = readme.partition("## Why not `self.all_gather`?")[2].partition("\n## ")[0]
    lines = [line for line in section.splitlines() if line.startswith("| ")]
    (_, *columns), *rows = (line.strip("| ").split(" | ") for line in lines)
    return {row: dict(zip(columns, cells, strict=True)) for row, *cells in rows}


def test_every_cell_has_a_test() -> None:
    columns = {row: list(cells) for row, cells in read_table().items()}
    assert columns == {row: ["This library", *RIVALS] for row in CASES}


@pytest.mark.ranks(1, backend=None, timeout=60)  # Unlike pytest's process, a rank can fork safely.
@pytest.mark.parametrize("column", RIVALS, ids=[call.__name__ for call in RIVALS.values()])
@pytest.mark.parametrize("row", CASES)
def test_cell_of_a_rival(row: str, column: str, tmp_path: Path) -> None:
    assert observe(CASES[row], RIVALS[column], tmp_path / "run") == read_table()[row][column]


@pytest.mark.ranks(1, backend=None, timeout=90)
@pytest.mark.parametrize("row", CASES)
def test_our_cell_holds_for_all_gather_and_exchange(row: str, tmp_path: Path) -> None:
    outcome = observe(CASES[row], our_gather, tmp_path / "gather")
    of_exchange = observe(CASES[row], our_exchange, tmp_path / "exchange")
    if of_exchange != outcome:
        discovering = partial(our_exchange, shapes="discover")
        assert observe(CASES[row], discovering, tmp_path / "discover") == outcome
        outcome = f"{outcome}; {of_exchange}"
    assert outcome == read_table()[row]["This library"]
