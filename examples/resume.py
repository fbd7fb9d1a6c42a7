"""Stop mid-epoch on three ranks, and resume on two.

`global_batch_sampler` yields the same global batches on any number of ranks, so the final weights
match an uninterrupted single-process run.

    python examples/resume.py fit --trainer.devices=3 --trainer.max_steps=6
    python examples/resume.py fit --trainer.devices=2 --ckpt_path=checkpoints/epoch=1-step=6.ckpt
"""

from typing import Any

import lightning as L
import torch
from lightning.pytorch.cli import LightningCLI
from torch import Tensor
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring, global_batch_sampler
from collectives.nn import global_mean


class Regression(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.linear = torch.nn.Linear(1, 1)
        self.ring = Exchange(Ring(), LightningAdapter(self))

    def train_dataloader(self) -> DataLoader[Tensor]:
        dataset: Any = torch.linspace(-1, 1, 55)[:, None]
        sampler = global_batch_sampler(dataset, self.ring, batch_size=16, replicate=())
        return DataLoader(dataset, batch_sampler=sampler)

    def training_step(self, x: Tensor) -> Tensor:
        errors = self.linear(x) - x.sin()
        return global_mean(errors.square().flatten(), self.ring)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


if __name__ == "__main__":
    defaults = {"accelerator": "cpu", "max_epochs": 3, "logger": False}
    LightningCLI(Regression, trainer_defaults=defaults, save_config_callback=None)
