"""Models and Trainers for the tests of unusual training steps."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring
from tests.support.lightning_runners import make_runtime
from tests.support.rank_local_jobs import linear

make_trainer: Callable[..., Any] = partial(make_runtime, "Trainer", max_epochs=1)


def sgd(module: nn.Module) -> torch.optim.Optimizer:
    """Return an optimizer that moves the weights if a gradient is zero instead of ``None``."""
    return torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.5, weight_decay=0.1)


class Encoder(nn.Module):
    """Returns a loss that ignores the received tensor on rank 0."""

    def __init__(self, exchange: Exchange) -> None:
        super().__init__()
        self.layer = linear(0)
        self.ring = exchange

    def forward(self, x: Tensor) -> Tensor:
        y = torch.tanh(self.layer(x))
        received = self.ring.shift(y)
        return (y * received if self.ring.rank else y).mean()


class Model(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.ring = Exchange(Ring, LightningAdapter(self), timeout=20)
        self.encoder = Encoder(self.ring)

    def training_step(self, x: Tensor) -> Any:
        return self.encoder(x)

    def compute_loss(self, x: Tensor) -> Any:
        return self.encoder(x)

    def compute_losses(self, x: Tensor) -> tuple[Tensor, Tensor]:
        loss = self.encoder(x)
        return 2 * loss, 3 * loss

    def configure_optimizers(self) -> Any:
        return sgd(self)


def make_model(*, manual: bool = False, **members: Any) -> Any:
    model = type("Model", (Model,), members)()
    model.automatic_optimization = not manual
    return model


# ---- losses that the adapter cannot join ---------------------------------------------------------


class FineTuner(LightningModule):
    def __init__(self, path: Path, *, has_adapter: bool) -> None:
        super().__init__()
        self.encoder = Model.load_from_checkpoint(path).encoder
        if has_adapter:
            self.adapter = LightningAdapter(self)

    training_step = Model.training_step
    configure_optimizers = Model.configure_optimizers


def save_untrained(folder: Path) -> Path:
    trainer = make_trainer()
    trainer.strategy.connect(Model())
    trainer.save_checkpoint(folder / "model.ckpt")
    return folder / "model.ckpt"


def keep_loss(self: Any, x: Tensor, batch_idx: int) -> None:
    if batch_idx % 2 == 0:
        self.kept = self.compute_loss(x)
    else:
        self.manual_backward(self.kept)
