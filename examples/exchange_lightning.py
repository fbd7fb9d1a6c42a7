"""Exchange tensors with both neighbors inside Lightning's ``training_step``.

python examples/exchange_lightning.py --devices 3 --accelerator cpu
"""

import argparse

import lightning as L
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring


class Model(L.LightningModule):
    """Learns features that are orthogonal to the neighboring ranks' features."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Linear(8, 4)
        # The rank, device and process group are looked up on first use.
        self.ring = Exchange(Ring(), LightningAdapter(self))

    def training_step(self, batch: list[Tensor]) -> Tensor:
        features = nn.functional.normalize(self.encoder(batch[0]))
        from_left, from_right = self.ring.exchange(to_left=features, to_right=features)
        loss = (features @ torch.cat([from_left, from_right]).T).square().mean()
        self.log("loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.5)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=2)
    parser.add_argument("--accelerator", default="cpu", help="cpu or cuda")
    args = parser.parse_args()

    torch.manual_seed(0)
    loader = DataLoader(TensorDataset(torch.rand(2048, 8)), batch_size=32)
    trainer = L.Trainer(
        accelerator=args.accelerator,
        devices=args.devices,
        strategy="ddp",
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
    )
    trainer.fit(Model(), loader)
    trainer.print(f"final loss {trainer.callback_metrics['loss']:.3f}")


if __name__ == "__main__":
    main()
