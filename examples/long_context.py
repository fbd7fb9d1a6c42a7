"""Fine-tune SmolLM2 with each sequence sharded across devices (context parallelism).

    python examples/long_context.py --devices 2
    python examples/long_context.py --devices 4 --replicas 2
    python examples/long_context.py --devices 8 --accelerator cuda --seq-len 8192 --no-compare

The training text is Python's language reference, and the model (270 MB) is downloaded on first use.
The defaults are small enough to run on a CPU. After training, rank 0 repeats the run without
context parallelism, compares the losses and gradients, and saves a plot to long_context.png.
"""

from __future__ import annotations

import argparse
from pydoc_data.topics import topics
from typing import Any

import lightning.pytorch as pl
import torch
from matplotlib import pyplot
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler
from transformers import AutoModelForCausalLM, AutoTokenizer

from adapters.lightning import LightningAdapter
from collectives import Exchange, Mesh, distributed_sampler
from collectives.parallel import context_parallel

LEARNING_RATE = 2e-5


class FineTune(pl.LightningModule):
    """Only the three numbered statements are specific to context parallelism."""

    def __init__(self, model: nn.Module, dataset: Any, mesh: Mesh) -> None:
        super().__init__()
        self.exchange = Exchange(mesh, LightningAdapter(self))  # 1
        self.model = context_parallel(model, self.exchange, axis="context", fused_loss=True)  # 2
        self.dataset = dataset

    def train_dataloader(self) -> DataLoader[Any]:
        sampler = distributed_sampler(self.dataset, self.exchange, replicate="context")  # 3
        return DataLoader(self.dataset, sampler=sampler)

    def training_step(self, batch: dict[str, Tensor]) -> Tensor:
        loss = self.model(**batch).loss
        self.log("loss", loss, prog_bar=True, sync_dist=True)  # Averaged across replicas.
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=LEARNING_RATE)


class History(pl.Callback):
    """Records the loss at every step, and the gradients at the first step."""

    def __init__(self) -> None:
        self.losses: list[float] = []
        self.gradients: list[Tensor] = []

    def record(self, model: nn.Module, loss: Tensor) -> None:
        if not self.losses:
            grads = [p.grad for p in model.parameters() if p.grad is not None]
            self.gradients = [grad.to("cpu", copy=True) for grad in grads]
        self.losses.append(loss.item())

    def on_after_backward(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if trainer.is_global_zero:
            self.record(pl_module, trainer.callback_metrics["loss"])


def load_model(name: str) -> nn.Module:
    model: nn.Module = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    return model.train()


def load_dataset(name: str, num_samples: int, seq_len: int) -> list[dict[str, Tensor]]:
    """Tokenize the text and cut it into samples, repeating it if it is too short."""
    tokenizer = AutoTokenizer.from_pretrained(name)
    tokens = torch.tensor(tokenizer("".join(topics.values()), verbose=False)["input_ids"])
    samples = tokens[torch.arange(num_samples * seq_len) % len(tokens)].view(num_samples, seq_len)
    return [{"input_ids": sample, "labels": sample} for sample in samples]


def train_single_process(name: str, dataset: Any, batch_size: int, device: torch.device) -> History:
    """Train the original model on the same batches, without context parallelism."""
    model, history = load_model(name).to(device), History()
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)
    for batch in DataLoader(dataset, batch_size, sampler=DistributedSampler(dataset, 1, 0)):
        loss = model(**{key: x.to(device) for key, x in batch.items()}).loss
        loss.backward()
        history.record(model, loss)
        optimizer.step()
        optimizer.zero_grad()
        print(f"Single process, step {len(history.losses)}: loss {history.losses[-1]:.4f}")
    return history


def compare(sharded: History, single: History) -> None:
    loss_error = max(abs(x / y - 1) for x, y in zip(sharded.losses, single.losses, strict=True))
    differences = [x - y for x, y in zip(sharded.gradients, single.gradients, strict=True)]
    error = nn.utils.get_total_norm(differences) / nn.utils.get_total_norm(single.gradients)
    print(f"Relative difference: losses {loss_error:.1e}, first-step gradients {error:.1e}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--devices", type=int, default=2)
    parser.add_argument("--accelerator", default="cpu")
    parser.add_argument("--replicas", type=int, default=1, help="size of the data-parallel axis")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--seq-len", type=int, default=512)
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--no-compare", action="store_true", help="skip the single-process run")
    args = parser.parse_args()
    if args.devices % args.replicas:
        parser.error("--replicas must divide --devices")

    shape = (args.replicas, args.devices // args.replicas)
    mesh = Mesh(shape, axes=("data", "context"))
    dataset = load_dataset(args.model, args.steps * args.replicas, args.seq_len)
    history = History()
    trainer = pl.Trainer(
        accelerator=args.accelerator,
        devices=args.devices,
        max_epochs=1,
        callbacks=[history],
        logger=False,
        enable_checkpointing=False,
    )
    trainer.fit(FineTune(load_model(args.model), dataset, mesh))
    if not trainer.is_global_zero:
        return

    steps = range(1, args.steps + 1)
    pyplot.plot(steps, history.losses, "o", label=f"{args.devices} ranks")
    if not args.no_compare:
        device = trainer.strategy.root_device
        single = train_single_process(args.model, dataset, args.replicas, device)
        compare(history, single)
        pyplot.plot(steps, single.losses, label="single process")
    pyplot.gca().set(xlabel="step", ylabel="loss", title=f"{args.model}, {args.seq_len} tokens")
    pyplot.locator_params(axis="x", integer=True)
    pyplot.legend()
    pyplot.savefig("long_context.png", dpi=120)
    print("Saved long_context.png")


if __name__ == "__main__":
    main()
