"""Train on two ranks, then load and export the model in a single process.

Without a process group, an Exchange behaves as a single rank and its calls become plain tensor
operations. The script checks that the exported program matches the model.

    python examples/deploy.py
"""

from typing import Any

import lightning as L
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring


class Model(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = torch.nn.Linear(8, 4)
        self.ring = Exchange(Ring(), LightningAdapter(self))

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.encoder(x)
        return y - self.ring.all_gather(y).mean(0)

    def training_step(self, batch: Tensor) -> Tensor:
        return self(batch).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


if __name__ == "__main__":
    x: Any = torch.randn(64, 8)
    checkpoint = ModelCheckpoint()
    trainer = L.Trainer(accelerator="cpu", devices=2, max_epochs=1, callbacks=[checkpoint])
    trainer.fit(Model(), torch.utils.data.DataLoader(x, batch_size=8))
    torch.distributed.destroy_process_group()

    if trainer.is_global_zero:
        path = checkpoint.best_model_path
        model = Model.load_from_checkpoint(path, map_location="cpu")
        program = torch.export.export(model, (x,))
        torch.testing.assert_close(program.module()(x), model(x))
        print("The exported program matches the model.")
