"""Fine-tune a pretrained ResNet-18 on large images, with every feature map split across ranks.

    pip install timm
    python examples/fields.py --devices 2
    python examples/fields.py --devices 4 --columns 2 --accelerator gpu --size 4096

After training, the script repeats the run in a single process, compares the losses and gradients,
and saves a plot to fields.png. In float32, rounding alone changes this model's gradients by about
1e-3, with or without sharding. With --float64, they agree to about 1e-14.
"""

from __future__ import annotations

import argparse
import copy
from typing import Any

import timm
import torch
from lightning import Callback, LightningModule, Trainer
from matplotlib import pyplot
from sklearn.datasets import load_sample_images
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, interpolate
from torch.utils.data import DataLoader, TensorDataset

from adapters.lightning import LightningAdapter
from collectives import Exchange, Mesh, distributed_sampler
from collectives.parallel import domain_parallel

LEARNING_RATE = 0.05


class Classifier(LightningModule):
    """An ordinary LightningModule, except for the three numbered lines."""

    def __init__(self, model: nn.Module, data: TensorDataset, mesh: Mesh) -> None:
        super().__init__()
        self.data = data
        self.exchange = Exchange(mesh, LightningAdapter(self))  # 1
        self.model = domain_parallel(model, self.exchange, dims={2: "y", 3: "x"})  # 2

    def train_dataloader(self) -> DataLoader[Any]:
        sampler = distributed_sampler(self.data, self.exchange, replicate=("y", "x"))  # 3
        return DataLoader(self.data, batch_size=2, sampler=sampler)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        images, labels = batch
        return cross_entropy(self.model(images), labels)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), LEARNING_RATE)


class History(Callback):
    """Records the loss at every step, and the gradients at the first step."""

    def __init__(self) -> None:
        self.losses: list[float] = []

    def on_before_backward(self, trainer: Trainer, _: LightningModule, loss: Tensor) -> None:
        self.losses.append(loss.item())
        trainer.print(f"{trainer.world_size} ranks, step {trainer.global_step}: {loss.item():.6f}")

    def on_after_backward(self, trainer: Trainer, module: LightningModule) -> None:
        if trainer.global_step == 0:
            self.gradients = flat_gradients(module)


def flat_gradients(model: nn.Module) -> Tensor:
    return torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None]).cpu()


def load_photos(size: int) -> Tensor:
    """Return scikit-learn's photos of a temple and a flower, enlarged to ``size`` x ``size``."""
    photos = torch.stack([torch.tensor(image) for image in load_sample_images().images])
    return interpolate(photos.permute(0, 3, 1, 2).contiguous() / 255, (size, size), mode="bilinear")


def train_single_process(model: nn.Module, images: Tensor, labels: Tensor, steps: int) -> History:
    history, optimizer = History(), torch.optim.SGD(model.parameters(), LEARNING_RATE)
    for step in range(steps):
        optimizer.zero_grad()
        loss = cross_entropy(model(images), labels)
        loss.backward()
        if step == 0:
            history.gradients = flat_gradients(model)
        optimizer.step()
        history.losses.append(loss.item())
        print(f"single process, step {step}: {loss.item():.6f}")
    return history


def plot(photo: Tensor, mesh: Mesh, sharded: History, single: History) -> None:
    _, (left, right) = pyplot.subplots(1, 2, figsize=(10, 4.5), layout="constrained")
    rows, columns = mesh.shape
    left.imshow(photo.permute(1, 2, 0).clamp(0, 1), extent=(0, columns, rows, 0), aspect="auto")
    left.set(title="Each rank's shard", xticks=range(columns), yticks=range(rows))
    left.tick_params(length=0, labelleft=False, labelbottom=False)
    left.grid(color="white", linewidth=3)
    for rank in range(mesh.size):
        y, x = mesh.coords(rank)
        left.text(x + 0.5, y + 0.5, f"rank {rank}", ha="center", backgroundcolor="white")
    right.plot(single.losses, label="single process")
    right.plot(sharded.losses, "o", label=f"{mesh.size} ranks")
    right.set(title="Training loss", xlabel="step", ylabel="cross-entropy")
    right.locator_params(axis="x", integer=True)
    right.legend()
    pyplot.savefig("fields.png", dpi=120)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--devices", type=int, default=2, help="number of ranks")
    parser.add_argument("--accelerator", default="cpu", help="cpu or gpu")
    parser.add_argument("--columns", type=int, default=1, help="ranks along the image width")
    parser.add_argument("--size", type=int, default=1024, help="image height and width in pixels")
    parser.add_argument("--steps", type=int, default=5, help="number of optimizer steps")
    parser.add_argument("--float64", action="store_true", help="train in double precision")
    args = parser.parse_args()
    if args.devices % args.columns:
        parser.error("--devices must be a multiple of --columns")

    torch.manual_seed(0)
    dtype = torch.float64 if args.float64 else torch.float32
    model = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=2).to(dtype)
    original = copy.deepcopy(model)
    photos = load_photos(args.size)
    mean, std = (torch.tensor(model.pretrained_cfg[key]).view(3, 1, 1) for key in ("mean", "std"))
    images, labels = ((photos - mean) / std).to(dtype), torch.arange(2)

    mesh, sharded = Mesh((args.devices // args.columns, args.columns), axes=("y", "x")), History()
    trainer = Trainer(
        accelerator=args.accelerator,
        devices=args.devices,
        max_epochs=args.steps,
        callbacks=[sharded],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Classifier(model, TensorDataset(images, labels), mesh))

    if trainer.is_global_zero:
        device = trainer.strategy.root_device
        images, labels = images.to(device), labels.to(device)
        single = train_single_process(original.to(device), images, labels, args.steps)
        loss_error = abs(sharded.losses[0] / single.losses[0] - 1)
        error = (sharded.gradients - single.gradients).norm() / single.gradients.norm()
        print(f"Relative difference at step 0: loss {loss_error:.0e}, gradients {error:.0e}")
        plot(photos[0], mesh, sharded, single)
        print("Saved fields.png")


if __name__ == "__main__":
    main()
