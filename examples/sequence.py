"""Train a state-space model with sequence parallelism: each rank has a shard of every sequence.

The model reads handwritten digits pixel by pixel and predicts the class after each pixel. The
script checks the trained weights against single-process training, and plots the accuracy with and
without carrying over the state from earlier ranks.

    python examples/sequence.py --devices 2 --accelerator cpu
"""

import argparse

import lightning as L
import torch
from matplotlib.figure import Figure
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from adapters.fabric import FabricAdapter
from collectives import Exchange, Ring
from collectives.nn import global_mean, scan_states

PIXELS, LABELS = (torch.from_numpy(x) for x in load_digits(return_X_y=True))
NUM_TRAIN, BATCH_SIZE, SEQ_LEN, STATE_DIM = 1500, 100, 64, 64


class StateSpaceModel(nn.Module):
    """The recurrence ``state = decay * state + update``, with input-dependent coefficients."""

    def __init__(self, exchange: Exchange | None) -> None:
        super().__init__()
        self.exchange = exchange
        self.weight = nn.Parameter(torch.randn(SEQ_LEN, 2 * STATE_DIM) / 4)
        self.bias = nn.Parameter(torch.randn(SEQ_LEN, 2 * STATE_DIM) / 4)
        self.head = nn.Linear(STATE_DIM, 10)

    def forward(self, pixels: Tensor, positions: Tensor) -> Tensor:
        """Return logits of shape ``(batch_size, len(positions), 10)`` for one shard."""
        features = pixels[..., None] / 16 * self.weight[positions] + self.bias[positions]
        update, gate = features.chunk(2, dim=2)
        decay = torch.sigmoid(gate + 4).cumprod(1)
        # Closed-form solution of the recurrence, assuming that the initial state is zero.
        states = decay * (update.tanh() / decay).cumsum(1)
        if self.exchange is not None:
            initial = scan_states(decay[:, -1], states[:, -1], self.exchange)
            states = states + decay * initial[:, None]
        return self.head(states)


def train(fabric: L.Fabric, exchange: Exchange | None, steps: int) -> StateSpaceModel:
    """Train on this rank's shard of each sequence, or on full sequences if there's no Exchange."""
    rank, world_size = (0, 1) if exchange is None else (exchange.rank, exchange.size)
    torch.manual_seed(0)
    module = StateSpaceModel(exchange).to(fabric.device, torch.float64)
    model = module if exchange is None else fabric.setup_module(module)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
    positions = torch.arange(SEQ_LEN, device=fabric.device).tensor_split(world_size)[rank]
    for step in range(1, steps + 1):
        batch = (torch.arange(BATCH_SIZE) + BATCH_SIZE * step) % NUM_TRAIN  # Same on every rank.
        pixels, labels = fabric.to_device((PIXELS[batch], LABELS[batch]))
        logits = model(pixels[:, positions], positions)
        targets = labels[:, None].expand(-1, len(positions))
        losses = cross_entropy(logits.mT, targets, reduction="none").flatten()
        optimizer.zero_grad()
        if exchange is None:
            loss = losses.mean()
            loss.backward()
        else:
            loss = global_mean(losses, exchange)  # The shards may differ in length.
            fabric.backward(exchange.join(loss))
        optimizer.step()
        if step % 50 == 0:
            fabric.print(f"world size {world_size}, step {step}: loss {loss:.4f}")
    return module.cpu()


@torch.no_grad()
def plot(model: StateSpaceModel, world_size: int) -> None:
    figure = Figure(layout="constrained")
    axes = figure.subplots()
    for num_shards, label in [(1, "state carried across shards"), (world_size, "state reset")]:
        shards = torch.arange(SEQ_LEN).tensor_split(num_shards)
        logits = torch.cat([model(PIXELS[NUM_TRAIN:, shard], shard) for shard in shards], dim=1)
        accuracy = (logits.argmax(2) == LABELS[NUM_TRAIN:, None]).double().mean(0)
        axes.plot(range(1, SEQ_LEN + 1), 100 * accuracy, label=label)
    axes.set(xlabel="pixels read", ylabel="test accuracy (%)")
    axes.legend()
    figure.savefig("sequence.png", dpi=120)
    print("saved sequence.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=2)
    parser.add_argument("--accelerator", default="cpu", help="cpu or cuda")
    parser.add_argument("--steps", type=int, default=150)
    args = parser.parse_args()

    fabric = L.Fabric(
        accelerator=args.accelerator, strategy="ddp", devices=args.devices, precision="64-true"
    )
    torch.set_default_dtype(torch.float64)  # Fabric casts the model's output to the default dtype.
    fabric.launch()
    model = train(fabric, Exchange(Ring(), FabricAdapter(fabric)), args.steps)
    if fabric.is_global_zero:
        reference = train(fabric, None, args.steps)
        torch.testing.assert_close(model.state_dict(), reference.state_dict(), rtol=0, atol=1e-9)
        print("the weights match a single process to within 1e-9")
        plot(reference, fabric.world_size)


if __name__ == "__main__":
    main()
