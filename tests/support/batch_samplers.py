"""Samplers and a recording model for the tests of ``global_batch_sampler``."""

from __future__ import annotations

import itertools
from typing import Any

import torch
from lightning.pytorch import LightningModule
from torch import Tensor

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Exchange,
    Ring,
    gather_samples,
    global_batch_sampler,
)


def make_sampler(length: int = 11, exchange: Exchange | None = None, **options: Any) -> Any:
    exchange = exchange or Exchange(Ring, RawDDPAdapter(alone=True))
    options = {"batch_size": 4, "replicate": (), **options}
    return global_batch_sampler(range(length), exchange, **options)


def batches_in(epoch: int, **options: Any) -> list[list[int]]:
    sampler = make_sampler(**options)
    sampler.set_epoch(epoch)
    return list(sampler)


def join(batches_by_rank: Any) -> list[list[int]]:
    return [list(itertools.chain(*step)) for step in zip(*batches_by_rank, strict=True)]


class Recorder(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(()))
        self.ring = Exchange(Ring, LightningAdapter(self))
        self.batches: list[list[int]] = []

    def training_step(self, batch: Tensor) -> Tensor:
        self.batches.append(self.ring.all_gather(batch).tolist())
        return self.weight.square()

    def on_validation_epoch_start(self) -> None:
        self.outputs: list[Tensor] = []

    def validation_step(self, batch: Tensor) -> None:
        self.outputs.append(batch)

    def on_validation_epoch_end(self) -> None:
        ids = gather_samples(self.outputs, self.ring, loader=self.trainer.val_dataloaders)
        assert ids.tolist() == list(range(11))

    def predict_step(self, batch: Tensor) -> Tensor:
        return batch

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.1)
