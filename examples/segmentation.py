"""Train and validate a 3-D U-Net with a Dice loss, splitting every volume across ranks.

    python examples/segmentation.py --devices 2
    python examples/segmentation.py --devices 8 --accelerator gpu --size 512

The network and the loss are plain PyTorch, and the metrics come from torchmetrics. All three run
unchanged on sharded tensors. The data consists of noisy volumes containing spheres. After training,
the script repeats the run in a single process, compares the losses, gradients and metrics, and
saves a plot to segmentation.png.
"""

from __future__ import annotations

import argparse
import copy
from typing import Any

import torch
from lightning import Callback, LightningModule, Trainer
from matplotlib import pyplot
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.segmentation import DiceScore, MeanIoU

from adapters.lightning import LightningAdapter
from collectives import Exchange, Mesh, distributed_sampler
from collectives.parallel import domain_parallel, full_tensor, set_gather_debug_mode

LEARNING_RATE = 0.01


def block(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv3d(inputs, outputs, 3, stride, padding=1, bias=False)
    return nn.Sequential(convolution, nn.InstanceNorm3d(outputs, affine=True), nn.ReLU())


class Level(nn.Module):
    """One level of a U-Net, which adds what ``inner`` finds at half the resolution."""

    def __init__(self, channels: int, inner: nn.Module) -> None:
        super().__init__()
        self.down = block(channels, 2 * channels, stride=2)
        self.inner = inner
        self.up = nn.ConvTranspose3d(2 * channels, channels, 2, stride=2)
        self.merge = block(2 * channels, channels)

    def forward(self, x: Tensor) -> Any:
        coarse = self.up(self.inner(self.down(x)))
        return self.merge(torch.cat([x, coarse], dim=1))


def criterion(logits: Tensor, labels: Tensor) -> Tensor:
    """Return the Dice loss of the foreground."""
    foreground = logits.softmax(1)[:, 1]
    return 1 - 2 * (foreground * labels).sum() / (foreground.sum() + labels.sum())


class Validation:
    """Accumulates the metrics. Like the loss, this is ordinary single-process code."""

    def __init__(self) -> None:
        # Every rank gets the metrics of the full volumes, so there's nothing left to synchronize.
        options: dict[str, Any] = {"include_background": False, "sync_on_compute": False}
        self.metrics = {
            "Dice": DiceScore(2, input_format="index", **options),
            "IoU": MeanIoU(2, input_format="index", **options),
        }

    def update(self, logits: Tensor, labels: Tensor) -> None:
        for metric in self.metrics.values():
            metric.to(logits.device).update(logits.argmax(1), labels)

    def compute(self) -> dict[str, float]:
        return {name: metric.compute().item() for name, metric in self.metrics.items()}


class Segmenter(LightningModule):
    """An ordinary LightningModule, except for the four numbered lines."""

    def __init__(
        self, model: nn.Module, train: TensorDataset, val: TensorDataset, mesh: Mesh
    ) -> None:
        super().__init__()
        self.train_data, self.val_data = train, val
        self.exchange = Exchange(mesh, LightningAdapter(self))  # 1
        self.model = domain_parallel(model, self.exchange, dims={2: "z"})  # 2

    def loader(self, data: TensorDataset) -> DataLoader[Any]:
        sampler = distributed_sampler(data, self.exchange, replicate="z", shuffle=False)  # 3
        return DataLoader(data, sampler=sampler)

    def train_dataloader(self) -> DataLoader[Any]:
        return self.loader(self.train_data)

    def val_dataloader(self) -> DataLoader[Any]:
        return self.loader(self.val_data)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        volumes, labels = batch
        return criterion(self.model(volumes), labels)

    def on_validation_epoch_start(self) -> None:
        self.validation = Validation()

    def validation_step(self, batch: list[Tensor]) -> None:
        volumes, labels = batch
        logits = self.model(volumes)
        self.validation.update(logits, labels)
        # Only rank 0 draws the plot, but every rank must take part in gathering this slice.
        self.prediction = full_tensor(logits[0, ..., logits.size(-1) // 2].argmax(0))  # 4

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), LEARNING_RATE)


class History(Callback):
    """Records each step's loss, the first step's gradients, and each epoch's metrics."""

    def __init__(self) -> None:
        self.losses: list[float] = []
        self.metrics: list[dict[str, float]] = []

    def on_before_backward(self, _trainer: Trainer, _: LightningModule, loss: Tensor) -> None:
        self.losses.append(loss.item())

    def on_after_backward(self, trainer: Trainer, module: LightningModule) -> None:
        if trainer.global_step == 0:
            self.gradients = flat_gradients(module)

    def on_validation_epoch_end(self, trainer: Trainer, module: Any) -> None:
        self.metrics.append(module.validation.compute())
        trainer.print(f"{trainer.world_size} ranks, {self.describe_epoch()}")

    def describe_epoch(self) -> str:
        metrics = ", ".join(f"{name} {value:.4f}" for name, value in self.metrics[-1].items())
        return f"epoch {len(self.metrics)}: loss {self.losses[-1]:.4f}, {metrics}"


def flat_gradients(model: nn.Module) -> Tensor:
    return torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None]).cpu()


def make_volumes(count: int, size: int, seed: int) -> TensorDataset:
    """Return volumes of shape ``(count, 1, size, size, size)``, and a label for each voxel."""
    generator = torch.Generator().manual_seed(seed)
    axis = torch.linspace(0, 1, size)
    voxels = torch.stack(torch.meshgrid(axis, axis, axis, indexing="ij"), dim=-1)
    labels = torch.zeros(count, size, size, size, dtype=torch.long)
    for label in labels:
        for center in torch.rand(12, 3, generator=generator):
            radius = 0.08 + 0.12 * torch.rand((), generator=generator)
            label[(voxels - center).norm(dim=-1) < radius] = 1
    noise = torch.randn(labels.shape, generator=generator)
    return TensorDataset((labels + noise).unsqueeze(1), labels)


def train_single_process(
    model: nn.Module, train: TensorDataset, val: TensorDataset, epochs: int, device: torch.device
) -> History:
    history, optimizer = History(), torch.optim.Adam(model.to(device).parameters(), LEARNING_RATE)
    for _ in range(epochs):
        for volumes, labels in DataLoader(train):
            optimizer.zero_grad()
            loss = criterion(model.train()(volumes.to(device)), labels.to(device))
            loss.backward()
            if not history.losses:
                history.gradients = flat_gradients(model)
            optimizer.step()
            history.losses.append(loss.item())
        validation = Validation()
        with torch.no_grad():
            for volumes, labels in DataLoader(val):
                validation.update(model.eval()(volumes.to(device)), labels.to(device))
        history.metrics.append(validation.compute())
        print(f"single process, {history.describe_epoch()}")
    return history


def plot(volume: Tensor, prediction: Tensor, ranks: int, sharded: History, single: History) -> None:
    _, (left, middle, right) = pyplot.subplots(1, 3, figsize=(13, 4.2), layout="constrained")
    size = len(prediction)
    left.imshow(volume[0, ..., size // 2], cmap="gray")
    left.contour(prediction.cpu(), levels=[0.5], colors="tab:orange")
    left.hlines([size * i // ranks - 0.5 for i in range(1, ranks)], -0.5, size - 0.5, "white")
    left.set(title="Predicted slice with shard boundaries", xticks=[], yticks=[])
    middle.plot(single.losses, label="single process")
    middle.plot(sharded.losses, ".", label=f"{ranks} ranks")
    middle.set(title="Training", xlabel="step", ylabel="Dice loss")
    middle.legend()
    epochs = range(1, len(single.metrics) + 1)
    right.plot(epochs, [metrics["Dice"] for metrics in single.metrics])
    right.plot(epochs, [metrics["Dice"] for metrics in sharded.metrics], "o")
    right.set(title="Validation", xlabel="epoch", ylabel="Dice score")
    right.locator_params(axis="x", integer=True)
    pyplot.savefig("segmentation.png", dpi=120)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--devices", type=int, default=2, help="number of ranks")
    parser.add_argument("--accelerator", default="cpu", help="cpu or gpu")
    parser.add_argument("--size", type=int, default=32, help="voxels per edge, a multiple of 4")
    parser.add_argument("--epochs", type=int, default=5, help="number of passes over 8 volumes")
    args = parser.parse_args()

    set_gather_debug_mode("error")  # Raise an error if an operation gathers a large sharded tensor.
    torch.manual_seed(0)
    model = nn.Sequential(block(1, 8), Level(8, Level(16, block(32, 32))), nn.Conv3d(8, 2, 1))
    original = copy.deepcopy(model)
    train, val = make_volumes(8, args.size, seed=0), make_volumes(2, args.size, seed=1)

    module, sharded = Segmenter(model, train, val, Mesh((args.devices,), axes=("z",))), History()
    trainer = Trainer(
        accelerator=args.accelerator,
        devices=args.devices,
        max_epochs=args.epochs,
        callbacks=[sharded],
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module)

    if trainer.is_global_zero:
        single = train_single_process(
            original, train, val, args.epochs, trainer.strategy.root_device
        )
        loss_error = abs(sharded.losses[0] / single.losses[0] - 1)
        error = (sharded.gradients - single.gradients).norm() / single.gradients.norm()
        print(f"Relative difference at step 0: loss {loss_error:.0e}, gradients {error:.0e}")
        plot(val[-1][0], module.prediction, args.devices, sharded, single)
        print("Saved segmentation.png")


if __name__ == "__main__":
    main()
