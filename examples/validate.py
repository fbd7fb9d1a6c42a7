"""Evaluate five samples on two ranks, and get exactly one result for each.

Lightning's sampler gives each rank three samples, so `0.png` is evaluated twice. `gather_samples`
drops the duplicate and sorts the results by file name.

    python examples/validate.py
"""

from typing import Any

import lightning as L
import torch

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring, gather_samples


class Classifier(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.head = torch.nn.Linear(8, 3)
        self.ring = Exchange(Ring(), LightningAdapter(self))

    def on_validation_epoch_start(self) -> None:
        self.outputs: list[Any] = []  # Also discards the outputs from the sanity check.

    def validation_step(self, batch: dict[str, Any]) -> None:
        self.outputs.append({"logits": self.head(batch["x"]), "file": batch["file"]})

    def on_validation_epoch_end(self) -> None:
        ids = [output["file"] for output in self.outputs]
        results: Any = gather_samples(self.outputs, self.ring, ids=ids)
        self.print(results["file"], results["logits"].shape)


if __name__ == "__main__":
    L.seed_everything(0)
    samples: Any = [{"x": torch.randn(8), "file": f"{i}.png"} for i in range(5)]
    loader = torch.utils.data.DataLoader(samples, batch_size=2)
    L.Trainer(accelerator="cpu", devices=2).validate(Classifier(), loader)
