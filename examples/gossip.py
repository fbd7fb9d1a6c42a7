"""Compare gossip averaging with DDP when each rank holds different classes of handwritten digits.

With gossip, a rank averages its weights with a single peer after each step, instead of reducing
gradients over all ranks. The script checks the result against a single process, and plots the test
accuracy of gossip, DDP, and training without communication.

    python examples/gossip.py --devices 4 --accelerator cpu
"""

import argparse

import lightning as L
import torch
from matplotlib.figure import Figure
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from adapters.fabric import FabricAdapter
from collectives import Exchange, Schedule

PIXELS, LABELS = (torch.from_numpy(x) for x in load_digits(return_X_y=True))
NUM_TRAIN, BATCH_SIZE, LEARNING_RATE = 1500, 50, 0.2


def make_model() -> nn.Module:
    torch.manual_seed(0)  # All ranks start from the same weights.
    return nn.Sequential(nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 10)).double()


def get_batch(rank: int, world_size: int, step: int) -> tuple[Tensor, Tensor]:
    """Return a batch from a rank's shard. The training set is sorted by class before sharding."""
    shard = LABELS[:NUM_TRAIN].argsort(stable=True).tensor_split(world_size)[rank]
    order = torch.randperm(len(shard), generator=torch.Generator().manual_seed(step))
    indices = shard[order[:BATCH_SIZE]]
    return PIXELS[indices] / 16, LABELS[indices]


@torch.no_grad()
def evaluate(model: nn.Module, device: torch.device) -> Tensor:
    """Return the test accuracy in percent."""
    predictions = model(PIXELS[NUM_TRAIN:].to(device) / 16).argmax(1)
    return 100 * (predictions == LABELS[NUM_TRAIN:].to(device)).double().mean()


def train(fabric: L.Fabric, exchange: Exchange, method: str, steps: int) -> tuple[Tensor, Tensor]:
    """Return this rank's final weights, and the mean accuracy over the ranks after each step."""
    model = make_model().to(fabric.device)
    if method == "DDP":  # Gossip replaces DDP, so its model must not be wrapped.
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
    accuracies = []
    for step in range(steps):
        pixels, labels = fabric.to_device(get_batch(exchange.rank, exchange.size, step))
        optimizer.zero_grad()
        cross_entropy(model(pixels), labels).backward()
        optimizer.step()
        if method == "gossip":
            exchange.gossip_(model, step)
        accuracies.append(evaluate(model, fabric.device))
        if (step + 1) % 50 == 0:
            fabric.print(
                f"{method}, step {step + 1}: accuracy on rank 0 {accuracies[-1]:.0f}%,"
                f" consensus distance {exchange.consensus_distance(model):.3f}"
            )
    with torch.no_grad():
        mean_accuracies = exchange.all_reduce(torch.stack(accuracies), "mean")
        return parameters_to_vector(model.parameters()).cpu(), mean_accuracies.cpu()


def gossip_in_one_process(world_size: int, steps: int) -> Tensor:
    """Return the weights of all ranks, averaging them with the mixing matrix of each step."""
    model, schedule = make_model(), Schedule.one_peer_exponential(world_size)
    weights = parameters_to_vector(model.parameters()).detach().repeat(world_size, 1)
    for step in range(steps):
        for rank in range(world_size):
            vector_to_parameters(weights[rank], model.parameters())
            pixels, labels = get_batch(rank, world_size, step)
            grads = torch.autograd.grad(cross_entropy(model(pixels), labels), [*model.parameters()])
            weights[rank] -= LEARNING_RATE * parameters_to_vector(grads)
        weights = torch.from_numpy(schedule[step].mixing_matrix()) @ weights
    return weights


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=4)
    parser.add_argument("--accelerator", default="cpu", help="cpu or cuda")
    parser.add_argument("--steps", type=int, default=200)
    args = parser.parse_args()

    fabric = L.Fabric(accelerator=args.accelerator, devices=args.devices, strategy="ddp")
    fabric.launch()
    exchange = Exchange(Schedule.one_peer_exponential, FabricAdapter(fabric))
    weights, curves = {}, {}
    for method in ("gossip", "DDP", "no communication"):
        weights[method], curves[method] = train(fabric, exchange, method, args.steps)
    if not fabric.is_global_zero:
        return

    expected = gossip_in_one_process(fabric.world_size, args.steps)[0]
    print(f"largest difference from one process: {(weights['gossip'] - expected).abs().max():.1e}")
    torch.testing.assert_close(weights["gossip"], expected, rtol=0, atol=1e-9)

    figure = Figure(layout="constrained")
    axes = figure.subplots()
    for method, curve in curves.items():
        axes.plot(range(1, args.steps + 1), curve, label=method)
    axes.set(xlabel="step", ylabel="test accuracy (%), mean over ranks")
    axes.legend(title=f"{fabric.world_size} ranks with different classes")
    figure.savefig("gossip.png", dpi=120)
    print("saved gossip.png")


if __name__ == "__main__":
    main()
