"""Train a pipeline under a Trainer, with each rank running one stage of an eight-layer model.

By default, three stages train on microbatches and then predict. With ``--data-axis``, four ranks
form two pipelines with two stages each, and each pipeline trains on half of the samples. Either
way, you get the same weights as a single process with a batch size of 14, and the checkpoint
contains the full model. ``step_by_hand`` shows how to send the gradients yourself, as in 1F1B.

    python examples/pipeline.py --accelerator cpu
    python examples/pipeline.py --accelerator cpu --data-axis
"""

import argparse
from collections.abc import Callable
from typing import Any

import lightning as L
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from adapters.lightning import LightningAdapter, RankLocalStrategy
from collectives import Exchange, Mesh, Ring, distributed_sampler, rank_local

LAYERS = 8
MICROBATCHES = 4
PIPELINES, STAGES = 2, 2  # The shape of the mesh, with --data-axis.
MESH = Mesh((PIPELINES, STAGES), axes=("data", "stage"))


def make_model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(LAYERS)))


def own_stage(model: nn.Sequential, stage: int, stages: int) -> Any:
    """Return a stage's layers. Slicing preserves their names, which the checkpoint relies on."""
    return model[stage * LAYERS // stages : (stage + 1) * LAYERS // stages]


def run_stage(stage: nn.Module, exchange: Exchange, x: Tensor, labels: Any) -> tuple[Tensor, Any]:
    """Pass one microbatch through this rank. Only rank 0 reads its own x and labels."""
    rank = exchange.rank
    if rank > 0:
        received: Any = exchange.permute(None, [(rank - 1, rank)], shapes="discover")
        x, labels = received
    y = stage(x)
    if rank < exchange.size - 1:
        exchange.permute((y, labels), [(rank, rank + 1)], shapes="discover")
    return y, labels


def pipeline_loss(stage: nn.Module, exchange: Exchange, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the batch's mean loss on the last rank, and zero on the other ranks."""
    loss = torch.zeros((), device=exchange.device)
    samples = 0
    for microbatch in zip(inputs.chunk(MICROBATCHES), targets.chunk(MICROBATCHES), strict=True):
        y, labels = run_stage(stage, exchange, *microbatch)
        samples += len(labels)
        if exchange.rank == exchange.size - 1:
            loss = loss + cross_entropy(y, labels, reduction="sum")
    return loss / samples


class Pipeline(L.LightningModule):
    """One pipeline over all ranks. In a single process, it runs all the layers."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = make_model()
        self.exchange = Exchange(Ring(), LightningAdapter(self))
        rank_local(self, self.exchange, "layers", samples="own")

    def configure_model(self) -> None:
        # Lightning calls this hook again in predict.
        if torch.distributed.is_initialized() and len(self.layers) == LAYERS:
            self.layers = own_stage(self.layers, self.exchange.rank, self.exchange.size)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        loss = pipeline_loss(self.layers, self.exchange, *batch)
        # rank_local minimizes the mean of the ranks' losses, so they all return the real loss.
        return self.exchange.broadcast(loss, self.exchange.size - 1)

    def forward(self, x: Tensor) -> Tensor:
        y, _ = run_stage(self.layers, self.exchange, x, labels=None)
        return self.exchange.broadcast(y, self.exchange.size - 1)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Pipelines(L.LightningModule):
    """One pipeline for each coordinate on the mesh's data axis.

    ``rank_local(..., axis="stage")`` averages each stage's gradients along the data axis.
    """

    def __init__(self, dataset: TensorDataset) -> None:
        super().__init__()
        self.dataset = dataset
        self.layers = make_model()
        self.exchange = Exchange(MESH, LightningAdapter(self))
        rank_local(self, self.exchange, "layers", samples="same", axis="stage")

    def configure_model(self) -> None:
        if torch.distributed.is_initialized() and len(self.layers) == LAYERS:
            _, stage = MESH.coords(self.exchange.rank)
            self.layers = own_stage(self.layers, stage, STAGES)

    def train_dataloader(self) -> DataLoader[Any]:
        # A pipeline's stages get the same batch, so the last one can read the labels from it.
        sampler = distributed_sampler(self.dataset, self.exchange, replicate="stage", shuffle=False)
        return DataLoader(self.dataset, batch_size=7, sampler=sampler)

    def training_step(self, batch: list[Any]) -> Any:
        x, labels = batch
        _, stage = MESH.coords(self.exchange.rank)
        # With axis="stage", the pair (0, 1) connects rank 0 to rank 1, and rank 2 to rank 3.
        if stage > 0:
            x = self.exchange.permute(None, [(stage - 1, stage)], axis="stage", shapes="discover")
        y = self.layers(x)
        loss = None
        if stage < STAGES - 1:
            self.exchange.permute(y, [(stage, stage + 1)], axis="stage", shapes="discover")
        else:
            loss = cross_entropy(y, labels)
        return self.exchange.broadcast(loss, STAGES - 1, axis="stage")

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def step_by_hand(
    layers: nn.Module, exchange: Exchange, x: Tensor, labels: Tensor, backward: Callable[..., None]
) -> None:
    """Run forward and backward for one batch on a (data, stage) mesh, sending gradients by hand.

    In a custom training loop, pass ``backward=torch.autograd.backward``. With a Trainer, set
    ``self.automatic_optimization = False`` and pass ``backward=self.manual_backward``.

    The loss is multiplied by the number of stages, however many pipelines there are. If you don't
    use ``rank_local``, remove that factor.
    """
    mesh = exchange.topology
    assert isinstance(mesh, Mesh)
    _, stage = mesh.coords(exchange.rank)
    _, stages = mesh.shape

    @torch.no_grad()
    def transfer(tensor: Any, src: int, dst: int) -> Any:
        return exchange.permute(tensor, [(src, dst)], axis="stage", shapes="discover")

    if stage > 0:
        x = transfer(None, stage - 1, stage).requires_grad_()
    y = layers(x)
    if stage < stages - 1:
        transfer(y, stage, stage + 1)
        backward(y, transfer(None, stage + 1, stage))
    else:
        loss = cross_entropy(y, labels)
        backward(loss * stages)  # rank_local divides the parameters' gradients by this number.
    if stage > 0:
        transfer(x.grad, stage, stage - 1)


def train_pipeline(inputs: Tensor, accelerator: str) -> Any:
    """Train three stages, save a checkpoint and return the predictions for each batch."""
    model = Pipeline()
    trainer = L.Trainer(
        accelerator=accelerator,
        devices=3,
        strategy=RankLocalStrategy(),
        use_distributed_sampler=False,  # Otherwise, rank 0 would only read its share of the data.
        max_epochs=1,
    )
    trainer.fit(model, DataLoader(TensorDataset(inputs, inputs.argmax(1)), batch_size=14))
    trainer.save_checkpoint("pipeline.ckpt")
    batches: Any = inputs.split(14)
    return trainer.predict(model, DataLoader(batches, batch_size=None))


def train_two_pipelines(inputs: Tensor, accelerator: str) -> None:
    trainer = L.Trainer(
        accelerator=accelerator, devices=MESH.size, strategy=RankLocalStrategy(), max_epochs=1
    )
    trainer.fit(Pipelines(TensorDataset(inputs, inputs.argmax(1))))
    trainer.save_checkpoint("two_pipelines.ckpt")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--accelerator", default="cpu", help="cpu or cuda")
    parser.add_argument("--data-axis", action="store_true", help="train two pipelines")
    args = parser.parse_args()

    torch.manual_seed(0)  # With a data axis, all ranks need the same dataset.
    train = train_two_pipelines if args.data_axis else train_pipeline
    train(torch.randn(42, 8), args.accelerator)


if __name__ == "__main__":
    main()
