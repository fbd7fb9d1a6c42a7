"""Train a small Wan video transformer with every clip sharded across ranks, and generate a clip.

    pip install diffusers
    python examples/video.py --devices 2
    python examples/video.py --devices 4 --replicas 2

The model uses flow matching to learn to restore a clip of a rolling ball from a low-resolution
copy. The clips are small enough to work directly on pixels, without a VAE, and nothing needs to be
downloaded. Afterward, rank 0 repeats the training and generation in a single process, compares the
results, and saves the frames to video.png. See docs/parallel/diffusion.md for a full pipeline with
a VAE.
"""

from __future__ import annotations

import argparse
import copy
from typing import Any

import torch
from diffusers import WanTransformer3DModel
from lightning import Callback, LightningModule, Trainer
from matplotlib import pyplot
from torch import Tensor, nn
from torch.nn.functional import avg_pool3d, interpolate, mse_loss
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from adapters.lightning import LightningAdapter
from collectives import Exchange, Mesh, distributed_sampler
from collectives.parallel import context_parallel, full_tensor

FRAMES = 6
SIZE = 16
BATCH_SIZE = 4
LEARNING_RATE = 3e-3
SAMPLING_STEPS = 10
TOLERANCE = 1e-2


def coarsen(clips: Tensor) -> Tensor:
    """Replace each block of 2 x 2 pixels with its mean."""
    return interpolate(avg_pool3d(clips, (1, 2, 2)), scale_factor=(1, 2, 2))


def predict(model: nn.Module, noisy: Tensor, t: Tensor, coarse: Tensor) -> Tensor:
    """Call Wan with an empty prompt, passing the conditioning clip as a second channel."""
    prompts = noisy.new_zeros(len(noisy), 1, 1)
    velocity: Tensor = model(torch.cat([noisy, coarse], dim=1), 1000 * t, prompts).sample
    return velocity


def flow_matching_loss(model: nn.Module, clips: Tensor, seed: int) -> Tensor:
    """Mix the clips with noise, and have the model predict the direction toward the noise."""
    generator = torch.Generator(clips.device).manual_seed(seed)
    noise = torch.empty_like(clips).normal_(generator=generator)
    t = torch.rand(len(clips), generator=generator, device=clips.device)
    noisy = torch.lerp(clips, noise, t.view(-1, 1, 1, 1, 1))
    return mse_loss(predict(model, noisy, t, coarsen(clips)), noise - clips)


@torch.no_grad()
def generate(model: nn.Module, coarse: Tensor) -> Tensor:
    """Generate one clip by following the predicted flow from noise, and return its frames."""
    generator = torch.Generator().manual_seed(0)  # All ranks must start from the same noise.
    clip = torch.randn(coarse.shape, generator=generator).to(coarse.device)
    for step in range(SAMPLING_STEPS):
        t = torch.full((1,), 1 - step / SAMPLING_STEPS, device=coarse.device)
        clip = clip - predict(model, clip, t, coarse) / SAMPLING_STEPS
    return full_tensor(clip)[0, 0].cpu()


class FlowMatching(LightningModule):
    """An ordinary LightningModule, except for the four numbered lines."""

    def __init__(self, model: Any, data: TensorDataset, coarse: Tensor, mesh: Mesh) -> None:
        super().__init__()
        self.data = data
        self.coarse = coarse
        self.exchange = Exchange(mesh, LightningAdapter(self))  # 1
        self.model = context_parallel(  # 2
            model, self.exchange, axis="context", embedding=model.patch_embedding
        )

    def train_dataloader(self) -> DataLoader[Any]:
        self.sampler = distributed_sampler(self.data, self.exchange, replicate="context")  # 3
        return DataLoader(self.data, BATCH_SIZE, sampler=self.sampler)

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        (clips,) = batch
        # Ranks that share a clip must sample the same noise, but each replica needs different
        # noise.
        seed = hash((self.sampler.rank, self.global_step, batch_idx))  # 4
        loss = flow_matching_loss(self.model, clips, seed)
        self.log("loss", loss, prog_bar=True, sync_dist=True)
        return loss

    def on_train_end(self) -> None:
        self.frames = generate(self.model, self.coarse.to(self.device))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return make_optimizer(self)


class History(Callback):
    """Records the loss at every step."""

    def __init__(self) -> None:
        self.losses: list[float] = []

    def on_train_batch_end(self, trainer: Trainer, *_: object) -> None:
        self.losses.append(trainer.callback_metrics["loss"].item())


def make_clips(count: int) -> Tensor:
    """Return clips of a ball crossing the center, each with shape (1, FRAMES, SIZE, SIZE)."""
    pixels = torch.linspace(-1, 1, SIZE)
    grid = torch.cartesian_prod(pixels, pixels).view(SIZE, SIZE, 2)
    times = torch.linspace(-0.6, 0.6, FRAMES).view(FRAMES, 1, 1, 1)
    velocities = nn.functional.normalize(torch.randn(count, 1, 1, 1, 1, 2), dim=-1)
    distances = (grid - times * velocities).norm(dim=-1)
    return torch.tanh(10 * (0.4 - distances))


def make_model() -> nn.Module:
    model: nn.Module = WanTransformer3DModel(
        patch_size=(1, 4, 4),
        num_attention_heads=2,
        attention_head_dim=24,
        in_channels=2,
        out_channels=1,
        text_dim=1,
        freq_dim=32,
        ffn_dim=96,
        num_layers=2,
    )
    return model


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    # With the default eps, Adam would turn the rounding errors of tiny gradients into full steps.
    return torch.optim.Adam(model.parameters(), LEARNING_RATE, eps=1e-5)


def train_single_process(
    model: nn.Module, data: TensorDataset, replicas: int, device: torch.device
) -> list[float]:
    """Train the original model on every replica's batches and noise, without sharding."""
    optimizer = make_optimizer(model)
    loaders = [
        DataLoader(data, BATCH_SIZE, sampler=DistributedSampler(data, replicas, replica))
        for replica in range(replicas)
    ]
    history = []
    for step, batches in enumerate(zip(*loaders, strict=True)):
        losses = []
        for replica, (clips,) in enumerate(batches):
            seed = hash((replica, step, step))  # There's only one epoch, so batch_idx == step.
            losses.append(flow_matching_loss(model, clips.to(device), seed))
        loss = torch.stack(losses).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        history.append(loss.item())
        if step % 50 == 0:
            print(f"single process, step {step}: loss {history[-1]:.4f}")
    return history


def plot(strips: dict[str, Tensor], losses: dict[str, list[float]]) -> None:
    figure = pyplot.figure(figsize=(11, 4), layout="constrained")
    grid = figure.add_gridspec(len(strips), 2, width_ratios=(3, 2))
    for row, (title, frames) in enumerate(strips.items()):
        axes = figure.add_subplot(grid[row, 0])
        separated = nn.functional.pad(frames, (0, 1), value=torch.nan)
        axes.imshow(torch.cat(list(separated), dim=1), vmin=-1, vmax=1)
        axes.set_title(title)
        axes.set_axis_off()
    axes = figure.add_subplot(grid[:, 1])
    for style, (label, values) in zip(("-", "."), losses.items(), strict=True):
        axes.plot(values, style, markersize=3, label=label)
    axes.set(title="Training loss", xlabel="step", yscale="log")
    axes.legend()
    figure.savefig("video.png", dpi=120)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--devices", type=int, default=2, help="number of ranks")
    parser.add_argument("--accelerator", default="cpu", help="cpu or gpu")
    parser.add_argument("--replicas", type=int, default=1, help="size of the data-parallel axis")
    parser.add_argument("--steps", type=int, default=150, help="number of optimizer steps")
    args = parser.parse_args()
    if args.devices % args.replicas:
        parser.error("--replicas must divide --devices")

    torch.manual_seed(0)
    model = make_model()
    original = copy.deepcopy(model)
    data = TensorDataset(make_clips(args.steps * args.replicas * BATCH_SIZE))
    coarse = coarsen(make_clips(1))
    shape = (args.replicas, args.devices // args.replicas)
    module = FlowMatching(model, data, coarse, Mesh(shape, axes=("data", "context")))
    history = History()
    trainer = Trainer(
        accelerator=args.accelerator,
        devices=args.devices,
        max_epochs=1,
        callbacks=[history],
        logger=False,
        enable_checkpointing=False,
        enable_model_summary=False,
    )
    trainer.fit(module)
    if not trainer.is_global_zero:
        return

    device = trainer.strategy.root_device
    losses = train_single_process(original.to(device), data, args.replicas, device)
    frames = generate(original, coarse.to(device))
    ranks = f"{args.devices} ranks"
    strips = {
        "Conditioning input, from a held-out clip": coarse[0, 0],
        f"Trained and generated on {ranks}": module.frames,
        "Trained and generated in a single process": frames,
    }
    plot(strips, {"single process": losses, ranks: history.losses})
    print("Saved video.png")

    error = (module.frames - frames).abs().max().item()
    print(f"max difference from a single process: {error:.0e} (pixel range: -1 to 1)")
    if not error < TOLERANCE:
        raise SystemExit("The frames differ by more than rounding error.")


if __name__ == "__main__":
    main()
