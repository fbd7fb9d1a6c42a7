"""Accumulate gradients under a Trainer, giving every token in a step the same weight.

With ``accumulate_grad_batches``, the Trainer only gives you one microbatch at a time, so you don't
know the step's total token count in advance. This model divides the summed loss by a constant, and
rescales the gradients once it has the final count. That's only exact if the loss is a single mean
of independent terms.

    python examples/accumulation.py --accelerator cpu
"""

import argparse
from typing import Any

import lightning as L
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring


class Tagger(L.LightningModule):
    typical_count = 4096.0  # Cancels out later. Without it, fp16 gradients would overflow.

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self.ring = Exchange(Ring(), LightningAdapter(self))
        self.count: Any = 0  # Becomes a tensor on the labels' device.

    def training_step(self, batch: list[Tensor]) -> Tensor:
        tokens, labels = batch
        self.count += (labels != -100).sum()
        return cross_entropy(self.model(tokens).mT, labels, reduction="sum") / self.typical_count

    def on_before_optimizer_step(self, _optimizer: torch.optim.Optimizer) -> None:
        """Rescale the gradients. This hook runs before gradient clipping."""
        count = self.ring.all_reduce(self.count).clamp(min=1)
        self.count = 0
        # Undo the scaling applied by DDP, Lightning and training_step.
        factor = self.ring.size * self.trainer.accumulate_grad_batches * self.typical_count
        for parameter in self.parameters():
            if parameter.grad is not None:
                parameter.grad.mul_(factor).div_(count)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--accelerator", default="cpu", help="cpu or cuda")
    args = parser.parse_args()

    torch.manual_seed(0)
    tokens, labels = torch.randint(4, (2, 12, 6))
    labels[torch.rand(labels.shape) < 0.4] = -100  # The microbatches have different token counts.
    model = nn.Embedding(4, 4)
    initial = model.weight.detach().clone().requires_grad_()
    trainer = L.Trainer(
        accelerator=args.accelerator,
        devices=2,
        accumulate_grad_batches=3,
        max_steps=1,
        logger=False,
        enable_checkpointing=False,
    )
    trainer.fit(Tagger(model), DataLoader(TensorDataset(tokens, labels), batch_size=2))

    (gradient,) = torch.autograd.grad(cross_entropy(initial[tokens].mT, labels), initial)
    torch.testing.assert_close(model.weight, initial - 0.1 * gradient)
    trainer.print("the weights match a single step on one large batch")


if __name__ == "__main__":
    main()
