"""Under a Trainer, jobs that exchange constants arrive at the weights of one process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from torch import Tensor, nn
from torch.testing import assert_close
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter, RankLocalStrategy
from collectives import Exchange, Ring, rank_local
from tests.support import accelerator
from tests.support.lightning_runners import make_runtime

pytestmark = [pytest.mark.filterwarnings("ignore:::lightning"), accelerator.lightning_ddp]

STEPS = 3


def linear(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Linear(2, 2, dtype=torch.float64)


def batch(rank: int, step: int) -> Tensor:
    return torch.tensor([[1.0 + rank, step - 0.5]], dtype=torch.float64)


def sgd(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD([{"params": module.parameters()}], lr=0.1, momentum=0.5)


class Base(pl.LightningModule):
    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net
        self.exchange = Exchange(Ring, LightningAdapter(self), timeout=60)

    def train_dataloader(self) -> Any:
        batches: Any = [batch(self.global_rank, step) for step in range(STEPS)]
        return DataLoader(batches, batch_size=None)

    def configure_optimizers(self) -> Any:
        return sgd(self)


def fit(module: Base, **options: Any) -> dict[str, Tensor]:
    make_runtime("Trainer", max_epochs=1, **options).fit(module)
    return module.net.state_dict()


def train_in_single_process(net: nn.Module, loss_of_step: Callable[[int], Tensor]) -> None:
    optimizer = sgd(net)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of_step(step).backward()
        optimizer.step()


@pytest.mark.ranks(2, timeout=100)
def test_memory_bank() -> None:
    class Bank(Base):
        bank = torch.ones(1, 2)

        def training_step(self, rows: Tensor) -> Any:
            x = self.net(rows)
            old, self.bank = self.bank, self.exchange.shift(x.detach())
            return (x * old).mean()

    net = linear()
    banks = [torch.ones(2, 2)]

    def loss(step: int) -> Any:
        x = net(torch.cat([batch(0, step), batch(1, step)]))
        banks.append(x.detach().roll(1, 0))
        return (x * banks[step]).mean()

    train_in_single_process(net, loss)
    assert_close(fit(Bank(linear())), net.state_dict())


@pytest.mark.ranks(2, timeout=100)
def test_batch_from_a_neighbor_that_one_rank_ignores(rank: int) -> None:
    class Mixing(Base):
        def on_after_batch_transfer(self, rows: Tensor, _: int) -> Tensor:
            received = self.exchange.shift(rows)
            return rows + received if rank else rows

        def training_step(self, rows: Tensor) -> Any:
            return self.net(rows).square().mean()

    net = linear()

    def loss(step: int) -> Any:
        return net(torch.cat([batch(0, step), batch(1, step)]).cumsum(0)).square().mean()

    train_in_single_process(net, loss)
    assert_close(fit(Mixing(linear())), net.state_dict())


def make_stages() -> nn.Sequential:
    """The first stage is frozen, and the third passes gradients on, but has no parameters."""
    return nn.Sequential(linear(0).requires_grad_(False), linear(1), nn.Tanh(), linear(2))


class Stage(Base):
    def __init__(self, rank: int, *, broadcasts: bool) -> None:
        super().__init__(make_stages()[rank : rank + 1])
        self.broadcasts = broadcasts
        rank_local(self, self.exchange, "net", samples="own")

    def training_step(self, x: Tensor) -> Tensor:
        rank = self.exchange.rank
        last = self.exchange.size - 1
        if rank > 0:
            x = self.exchange.permute(x, [(rank - 1, rank)])
        assert x.requires_grad == (rank > 1)
        y: Tensor = self.net(x)
        if rank < last:
            self.exchange.permute(y, [(rank, rank + 1)])
        loss = y.square().mean() if rank == last else y.new_zeros(())
        return self.exchange.broadcast(loss, last) if self.broadcasts else (last + 1) * loss


def check_pipeline(rank: int, device: str) -> None:
    stages = make_stages()
    train_in_single_process(stages, lambda step: stages(batch(0, step)).square().mean())
    # Without the broadcast, the first stage has nothing that requires grad.
    for broadcasts in (True, False):
        stage = Stage(rank, broadcasts=broadcasts)
        weights = fit(stage, strategy=RankLocalStrategy(), accelerator=device)
        assert_close(weights, stages[rank : rank + 1].state_dict())


@pytest.mark.filterwarnings("ignore:.*the loss looks like a placeholder")
@pytest.mark.ranks(4, timeout=100)
def test_pipeline_with_stages_that_train_nothing(rank: int) -> None:
    check_pipeline(rank, "cpu")


@pytest.mark.filterwarnings("ignore:.*the loss looks like a placeholder")
@accelerator.ranks(4)
def test_pipeline_with_stages_that_train_nothing_on_the_accelerator(rank: int) -> None:
    check_pipeline(rank, "gpu")
