"""Tests for Trainer setups that must work with ``even_steps`` as they do without it."""

from __future__ import annotations

import multiprocessing
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningDataModule, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities import CombinedLoader
from torch import Tensor, nn
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring, even_steps, global_batch_sampler
from tests.support.lightning_runners import make_runtime

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Be aware that when using", "ignore:You're resuming from"),
]


class Recorder(LightningModule):
    def __init__(self, *, is_even: bool) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(()))
        self.exchange = Exchange(Ring, LightningAdapter(self), timeout=60)
        self.is_even = is_even
        self.seen: list[Any] = []

    def wrap(self, loader: Any) -> Any:
        return even_steps(loader, self.exchange, mode="min_size") if self.is_even else loader

    def training_step(self, batch: Any) -> Tensor:
        self.seen.append(batch)
        return self.weight.square()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.1)


class Cycling(Recorder):
    def train_dataloader(self) -> CombinedLoader:
        loaders = []
        for data in (range(12), range(40)):
            sampler = global_batch_sampler(data, self.exchange, batch_size=4, replicate=())
            loaders.append(self.wrap(DataLoader(data, batch_sampler=sampler, collate_fn=list)))
        return CombinedLoader(loaders, "max_size_cycle")


@pytest.mark.ranks(2, timeout=100)
def test_resumed_global_batch_sampler_may_be_shorter_than_its_length(tmp_path: Path) -> None:
    def fit(path: Path | None, **options: Any) -> list[Any]:
        module = Cycling(is_even=True)
        make_runtime("Trainer", limit_train_batches=5, **options).fit(module, ckpt_path=path)
        return module.seen

    saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
    expected = fit(None, callbacks=[saver], enable_checkpointing=True)
    assert fit(tmp_path / "step=1.ckpt") == expected[1:]


class Validating(Recorder):
    def validation_step(self, batch: Any) -> None:
        self.seen.append(batch)


class Data(LightningDataModule):
    def collate(self, samples: list[int]) -> int:
        return sum(samples)

    def train_dataloader(self) -> Any:
        loader = DataLoader(range(4), batch_size=2, num_workers=1, collate_fn=self.collate)
        return self.trainer.lightning_module.wrap(loader)

    val_dataloader = train_dataloader


@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers.
@pytest.mark.ranks(1, backend=None, timeout=200)
def test_datamodule_method_can_collate_in_workers() -> None:
    """A worker gets a pickle of the DataModule, its Trainer and the Trainer's live iterators.

    This uses one device, because a worker can't unpickle a DDP model, even in plain Lightning.
    """
    multiprocessing.set_forkserver_preload([__name__])  # Saves each worker seconds of imports.
    for is_even in (False, True):
        module = Validating(is_even=is_even)
        trainer = Trainer(accelerator="cpu", devices=1, max_epochs=2, barebones=True)
        trainer.fit(module, datamodule=Data())
        assert module.seen == 4 * [1, 5]
