"""A preemptible Lightning job that gives the same result whether or not it's interrupted."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from adapters.lightning import LightningAdapter, RankLocalStrategy
from collectives import Exchange, Ring, rank_local

SMALL = 2
LARGE = 20_000  # With this many rows, a tensor exceeds 256 KiB and is sent as a separate message.
BATCHES = 4
EPOCHS = 3
JOB_ID = "37"


class PreemptibleHooks(nn.Module):
    """The LightningModule hooks, shared by the modules for both Lightning packages.

    The data depends only on the position in the run, so there's no need for a resumable dataloader.

    Attributes:
        visit: Called at each point where a test might send a signal, with that point's name.
        position: The epoch and batch index of the most recent training batch.
        trained: The positions of all training batches so far.
        validated: The number of validation batches so far.
    """

    trainer: Any
    log: Any
    optimizers: Any
    manual_backward: Any

    def __init__(
        self,
        *,
        rows: int = SMALL,
        has_rank_local: bool = False,
        is_manual: bool = False,
        has_adapter: bool = True,
    ) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.trunk = nn.Linear(4, 4)
        self.expert = nn.Linear(4, 4)
        self.rows = rows
        self.automatic_optimization = not is_manual
        self.visit: Callable[[str], object] = lambda _: None
        self.position = (0, -1)
        self.trained: list[tuple[int, int]] = []
        self.validated = 0
        self.shift: Callable[[Tensor], Tensor] = torch.clone
        if has_adapter:
            self.exchange = Exchange(Ring, LightningAdapter(self))  # type: ignore[arg-type]
            self.shift = self.exchange.shift
        if has_rank_local:
            rank_local(self, self.exchange, "expert", samples="own")

    def compute_loss(self, seed: int) -> Tensor:
        generator = torch.Generator().manual_seed(10 * seed + self.trainer.global_rank)
        x = torch.randn(self.rows, 4, generator=generator).to(self.trunk.weight.device)
        hidden = self.trunk(x)
        self.visit("before the exchange")
        received = self.shift(hidden)
        received.sum().item()  # On a GPU, this blocks the host until the peer's data arrives.
        self.visit("after the exchange")
        loss: Tensor = (self.expert(received) - x).square().mean()
        return loss

    def training_step(self, _batch: Tensor, batch_idx: int) -> Tensor:
        self.position = (self.trainer.current_epoch, batch_idx)
        self.trained.append(self.position)
        loss = self.compute_loss(seed=100 * self.trainer.current_epoch + batch_idx)
        if not self.automatic_optimization:
            optimizer = self.optimizers()
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()
        return loss

    def validation_step(self, batch: Tensor, batch_idx: int, dataloader_idx: int = 0) -> None:
        self.validated += 1
        stage = "sanity check" if self.trainer.sanity_checking else "validation"
        self.visit(f"{stage} {dataloader_idx}.{batch_idx}")
        self.log("loss", batch.float().mean(), sync_dist=True, batch_size=1)

    def on_after_backward(self) -> None:
        self.visit("after backward")

    def on_train_epoch_end(self) -> None:
        self.visit("epoch end")

    def on_save_checkpoint(self, _checkpoint: object) -> None:
        self.visit("saving")

    def on_train_end(self) -> None:
        self.visit("train end")

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)


class Preemptible(PreemptibleHooks, pl.LightningModule):
    """The module for the ``lightning`` package."""


def strategy_for(model: nn.Module) -> RankLocalStrategy | str:
    return RankLocalStrategy() if hasattr(model, "rank_local_parameters") else "ddp"


def loader(batches: int = BATCHES, **options: Any) -> DataLoader[Tensor]:
    return DataLoader(torch.arange(batches), **options)  # type: ignore[arg-type]


class SignalsFromWorker(Dataset[int]):
    """Sends the requeue signal to a rank, its worker and their forkserver, as SLURM would.

    The worker sends it once, for the first sample that it loads after ``trigger`` is created.
    """

    def __init__(self, trigger: Path) -> None:
        self.trigger = trigger
        self.rank_pid = os.getpid()

    def __len__(self) -> int:
        return BATCHES

    def __getitem__(self, index: int) -> int:
        if self.trigger.exists():
            self.trigger.unlink()
            for pid in dict.fromkeys([self.rank_pid, os.getppid(), os.getpid()]):
                os.kill(pid, signal.SIGUSR1)
        return index


def fake_scontrol(folder: Path) -> dict[str, str]:
    """Create a fake ``scontrol`` that logs to ``scontrol.log``, and return env vars to use it."""
    folder.mkdir(parents=True, exist_ok=True)
    program = folder / "scontrol"
    program.write_text(f'#!/bin/sh\necho "$@" >> "{folder}/scontrol.log"\n')
    program.chmod(0o755)
    return {"PATH": f"{folder}{os.pathsep}{os.environ['PATH']}", "SLURM_JOB_ID": JOB_ID}
