"""Tests for the series that ``TrafficMonitor`` logs, and for its table."""

from __future__ import annotations

import time
from contextlib import redirect_stdout
from io import StringIO
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.loggers.logger import DummyLogger
from torch import Tensor, nn
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter, TrafficMonitor
from collectives import Exchange, Ring
from tests.support.lightning_runners import make_trainer
from tests.support.recipe import Recipe

SERIES = {"exchange/wait_fraction", "exchange/bytes_per_step", "exchange/calls_per_step"}


class ListLogger(DummyLogger):
    def __init__(self) -> None:
        super().__init__()
        self.rows: dict[int | None, dict[str, float]] = {}

    def log_metrics(self, metrics: dict[str, float], step: int | None = None) -> None:
        self.rows[step] = metrics

    def series(self, name: str) -> dict[int | None, float]:
        return {step: row[f"exchange/{name}"] for step, row in self.rows.items()}


class Net(LightningModule):
    """Shifts one float64 in each training step, and reduces many in each validation step."""

    def __init__(self, *, slow_rank: int | None = None) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1))
        self.exchange = Exchange(Ring, LightningAdapter(self), timeout=60)
        self.slow_rank = slow_rank

    def training_step(self, batch: Tensor) -> Tensor:
        if self.global_rank == self.slow_rank:
            time.sleep(0.3)
        return self.exchange.shift(self.weight * batch).sum()

    def validation_step(self, *_: object) -> None:
        self.exchange.all_reduce(torch.ones(1000))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def fit(net: Net, **options: Any) -> str:
    """Train on epochs of 8 batches, and return what was printed."""
    batches: Any = torch.ones(8, 1)
    loader = DataLoader(batches, batch_size=None)
    with redirect_stdout(StringIO()) as output:
        make_trainer(Recipe(), callbacks=TrafficMonitor(), **options).fit(net, loader, loader)
    return output.getvalue()


@pytest.mark.sample("ranks=2-0-1")
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("sanity_steps", [0, 2])
def test_three_series_count_only_training(accumulate: int, sanity_steps: int) -> None:
    """Without a sanity check, the first exchange happens in the middle of a batch."""
    logger = ListLogger()
    printed = fit(
        Net(),
        logger=logger,
        log_every_n_steps=2,
        max_epochs=2,
        accumulate_grad_batches=accumulate,
        num_sanity_val_steps=sanity_steps,
        limit_val_batches=2,
        val_check_interval=3,
    )
    steps = range(1, 16 // accumulate, 2)
    assert logger.series("calls_per_step") == dict.fromkeys(steps, 2 * accumulate)
    assert logger.series("bytes_per_step") == dict.fromkeys(steps, 32 * accumulate)
    assert all(set(row) == SERIES for row in logger.rows.values())
    assert ("shift" in printed) == (torch.distributed.get_rank() == 0)


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_series_have_the_steps_of_the_loss_with_two_optimizers() -> None:
    class TwoOptimizers(Net):
        def training_step(self, batch: Tensor) -> Tensor:
            loss = super().training_step(batch)
            self.log("loss", loss)
            self.manual_backward(loss)
            optimizers: Any = self.optimizers()
            for optimizer in optimizers:
                optimizer.step()
            return loss

        def configure_optimizers(self) -> Any:
            return [Net.configure_optimizers(self) for _ in range(2)]

    calls = []
    logger: Any = ListLogger()
    logger.log_metrics = lambda metrics, step: calls.append((step, "loss" in metrics))
    net = TwoOptimizers()
    net.automatic_optimization = False
    fit(net, logger=logger, log_every_n_steps=2, limit_train_batches=4)
    assert calls == [(1, False), (1, True), (3, False), (3, True)]


@pytest.mark.ranks(2)
def test_wait_fraction_leaves_out_the_time_of_validation(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a clock that only the hooks advance, a quarter of each step passes inside an exchange."""
    now = [0.0]

    class Clocked(Net):
        def training_step(self, batch: Tensor) -> Tensor:
            loss = super().training_step(batch)
            self.exchange._endpoint.statistics["shift"].waited += 1
            now[0] += 4
            return loss

        def on_validation_epoch_end(self) -> None:
            now[0] += 100

        on_train_epoch_end = on_validation_epoch_end

    class Clock:
        monotonic = staticmethod(lambda: now[0])

    monkeypatch.setattr("collectives._training.traffic_report.time", Clock)
    monkeypatch.setattr("collectives._engine.statistics.Statistics.add_exchange", count_only_calls)
    logger = ListLogger()
    options = {"max_epochs": 2, "limit_val_batches": 1, "val_check_interval": 3}
    fit(Clocked(), logger=logger, log_every_n_steps=4, **options)
    assert logger.series("wait_fraction") == dict.fromkeys([3, 7, 11, 15], 0.25)


def count_only_calls(statistics: Any, *_: object, **__: object) -> None:
    statistics.exchanges += 1


@pytest.mark.ranks(2)
def test_exchange_after_the_batch_is_counted_even_if_validation_follows() -> None:
    class Gossiping(Net):
        def on_train_batch_end(self, *_: object) -> None:
            self.exchange.shift(torch.ones(1))

    logger = ListLogger()
    fit(Gossiping(), logger=logger, log_every_n_steps=4, limit_val_batches=1, val_check_interval=1)
    assert logger.series("calls_per_step")[7] == 3


@pytest.mark.ranks(2)
def test_nothing_is_reported_if_training_does_not_exchange() -> None:
    class Local(Net):
        def training_step(self, batch: Tensor) -> Tensor:
            return (self.weight * batch).sum()

    logger = ListLogger()
    options = {"num_sanity_val_steps": 1, "limit_val_batches": 1}
    assert fit(Local(), logger=logger, log_every_n_steps=1, **options) == ""
    assert logger.rows == {}


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(1, 2)
def test_monitor_prints_one_table_on_rank_0(rank: int) -> None:
    printed = fit(Net(), max_epochs=2, limit_val_batches=1)
    if rank == 0:
        (row,) = [line for line in printed.splitlines() if line.startswith("shift")]
        assert row.split()[1] == "32"
        assert "all_reduce" not in printed
    else:
        assert printed == ""


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=60)
def test_table_unpickles_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    net: Any = Net()
    broadcasts = []

    def start_counting() -> None:
        name = "torch.distributed.broadcast_object_list"
        monkeypatch.setattr(name, lambda objects, *_, **__: broadcasts.append(objects))

    net.on_train_end = start_counting
    fit(net)
    assert not broadcasts


@pytest.mark.slow
@pytest.mark.ranks(5, timeout=150)
def test_table_names_the_slow_rank(rank: int) -> None:
    printed = fit(Net(slow_rank=3))
    rows = [line for line in printed.splitlines() if line.startswith("shift")]
    assert [row[-6:] for row in rows] == (["rank 3"] if rank == 0 else []), printed
