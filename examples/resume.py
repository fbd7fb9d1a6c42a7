"""Stop mid-epoch and resume, with random augmentations and dropout.

Here, the final weights match an uninterrupted run on two ranks bit for bit:

    python examples/resume.py fit --trainer.devices=2 --trainer.max_steps=6
    python examples/resume.py fit --trainer.devices=2 --ckpt_path=checkpoints/epoch=1-step=6.ckpt

On any other number of ranks, every step still gets the same samples and augmentations, but other
dropout masks. With `--model.dropout=0`, the weights match a single process up to rounding.
"""

import lightning as L
import torch
from lightning.pytorch.cli import LightningCLI
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring, SeededDataset, global_batch_sampler
from collectives.nn import global_mean

SEED = 0


class JitteredPoints(Dataset[Tensor]):
    """Points between -1 and 1, which move a little every time they're loaded."""

    def __init__(self, length: int) -> None:
        self.points = torch.linspace(-1, 1, length)[:, None]

    def __len__(self) -> int:
        return len(self.points)

    def __getitem__(self, index: int) -> Tensor:
        return self.points[index] + 0.1 * torch.randn(1)


class Regression(L.LightningModule):
    def __init__(self, dropout: float = 0.1) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(1, 8), nn.Tanh(), nn.Dropout(dropout), nn.Linear(8, 1))
        self.ring = Exchange(Ring(), LightningAdapter(self))
        self.dataset = JitteredPoints(55)
        self.sampler = global_batch_sampler(
            self.dataset, self.ring, batch_size=16, replicate=(), seed=SEED
        )

    def train_dataloader(self) -> DataLoader[Tensor]:
        return DataLoader(SeededDataset(self.dataset), batch_sampler=self.sampler)

    def on_train_batch_start(self, _batch: Tensor, batch_idx: int) -> None:
        torch.manual_seed(hash((SEED, self.current_epoch, batch_idx, self.sampler.rank)))

    def training_step(self, x: Tensor) -> Tensor:
        errors = self.net(x) - x.sin()
        return global_mean(errors.square().flatten(), self.ring)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


if __name__ == "__main__":
    defaults = {"accelerator": "cpu", "max_epochs": 3, "logger": False}
    LightningCLI(Regression, trainer_defaults=defaults, save_config_callback=None)
