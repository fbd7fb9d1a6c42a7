"""The models in the stored files, and the same training in plain PyTorch.

The files refer to these classes and their attributes by name, so don't rename them.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters import fabric as fabric_adapters
from adapters.lightning import LightningAdapter, RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Exchange,
    Graph,
    Mesh,
    Ring,
    Schedule,
    SeededDataset,
    even_steps,
    global_batch_sampler,
    independent_replicas,
    rank_local,
)
from collectives.nn import ClipLoss
from collectives.parallel import context_parallel, domain_parallel, full_tensor
from tests.support.lightning_runners import make_runtime

RUNTIMES = ("lightning", "fabric", "raw")
CHECKPOINT_KINDS = ("distinct_names", "slices", "same_names", "replicas")
PICKLE_KINDS = ("plain", "loss", "slices", "domain", "context")
STEPS = 2  # The number of steps in each run.

BATCH = torch.arange(8.0, dtype=torch.float64).view(4, 2).sin()
TRUNK = torch.arange(4.0, dtype=torch.float64).view(2, 2).cos()
TABLE = torch.arange(1.0, 9.0, dtype=torch.float64).view(4, 2).cos()

TOPOLOGIES: dict[str, Any] = {
    "any_ring": Ring,
    "ring": Ring(2, periodic=False),
    "mesh": Mesh((1, 2), axes=("data", "expert"), periodic=(False, True)),
    "graph": Graph(2, edges=[(0, 1), (1, 0)], weights=[0.25, 0.375]),
    "cycle": Schedule.cycle([Ring(2), Graph(2, edges=[(1, 0)])]),
    "exponential": Schedule.one_peer_exponential(2),
}


def rank_and_size() -> tuple[int, int]:
    return (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)


def local_slice(x: Tensor) -> Tensor:
    rank, size = rank_and_size()
    return x.tensor_split(size)[rank].clone()


def adam(parameters: Any) -> torch.optim.Adam:
    return torch.optim.Adam(parameters, lr=0.1)


class Net(nn.Module):
    """A shared trunk and a table, which the kinds in ``CHECKPOINT_KINDS`` shard across ranks."""

    def build(self, kind: str, adapter: Any) -> None:
        self.kind = kind
        self.exchange = Exchange(Ring, adapter, name="stored", timeout=45)
        self.trunk = nn.Sequential(nn.Linear(2, 2, bias=False))
        self.trunk[0].weight = nn.Parameter(TRUNK.clone())
        self.table: Any
        if kind == "distinct_names":
            indices = local_slice(torch.arange(4)).tolist()
            self.table = nn.ParameterDict({str(i): TABLE[i].clone() for i in indices})
        else:
            is_sharded = kind in CHECKPOINT_KINDS
            self.table = nn.Parameter(local_slice(TABLE) if is_sharded else TABLE.clone())
        if kind == "loss":
            self.clip = ClipLoss(self.exchange)
        if kind == "domain":
            domain_parallel(self.trunk, self.exchange, dims={1: "ring"})
        if kind == "context":
            context_parallel(self.trunk, self.exchange, embedding=self.trunk[0])
        self.mark()

    def mark(self) -> None:
        if self.kind == "replicas":
            independent_replicas(self, self.exchange, init_sync=False)
        elif self.kind in CHECKPOINT_KINDS:
            dims = {"table": 0} if self.kind == "slices" else {}
            rank_local(self, self.exchange, "table", samples="split", dims=dims)

    def weights(self) -> tuple[Tensor, Tensor]:
        table = self.table
        if self.kind == "distinct_names":
            table = torch.stack(list(table.values()))
        return self.get_parameter("trunk.0.weight"), table

    def forward(self, x: Tensor) -> Tensor:
        _, table = self.weights()
        if self.kind == "loss":
            loss: Tensor = self.clip(self.trunk(x), local_slice(table), 1.0)
            return loss
        batch = self.exchange.all_gather(x)
        hidden = full_tensor(self.trunk(batch[None]))[0]
        scores: Tensor = (hidden @ table.T).tanh().sum(1)
        if self.kind in ("distinct_names", "slices", "same_names"):
            scores = self.exchange.all_reduce(scores)
        return (scores - 1).square().mean()


class LightningNet(Net, pl.LightningModule):
    def __init__(self, kind: str) -> None:
        super().__init__()
        self.build(kind, LightningAdapter(self))

    def training_step(self, x: Tensor) -> Any:
        return self(x)

    def configure_optimizers(self) -> torch.optim.Adam:
        return adam(self.parameters())

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["position"] = position()

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.position = checkpoint["position"]


class WithHyperparameters(pl.LightningModule):
    def __init__(self, topologies: dict[str, Any], exchange: Exchange) -> None:  # noqa: ARG002
        super().__init__()
        self.save_hyperparameters(logger=False)


def position() -> int:
    """Return a value that differs across ranks, like a data loader's state."""
    rank, _ = rank_and_size()
    return 10 + rank


class Run:
    """Builds, trains, saves and resumes a model under a Trainer, Fabric or plain DDP."""

    def __init__(self, runtime: str, kind: str, model: Net | None = None) -> None:
        self.runtime = runtime
        self.is_marked = kind in CHECKPOINT_KINDS
        self.adapter: Any = RawDDPAdapter(device="cpu", backend="gloo", timeout=90)
        if runtime == "fabric":
            strategy = fabric_adapters.RankLocalStrategy() if self.is_marked else "ddp"
            self.fabric = make_runtime("Fabric", strategy=strategy)
            self.fabric.launch()
            self.adapter = fabric_adapters.FabricAdapter(self.fabric)
        if model is None and runtime == "lightning":
            model = LightningNet(kind)
        elif model is None:
            model = Net()
            model.build(kind, self.adapter)
        self.model: Any = model

    def fit(self, checkpoint: Any = None) -> int | None:
        """Train for ``STEPS`` steps, and return the position that was in the checkpoint."""
        if self.runtime == "lightning":
            return self._fit_with_trainer(checkpoint)
        return self._fit_in_loop(checkpoint)

    def _fit_with_trainer(self, checkpoint: Any) -> int | None:
        strategy = RankLocalStrategy() if self.is_marked else "ddp"
        epochs = 2 if checkpoint else 1
        self.trainer = make_runtime("Trainer", strategy=strategy, max_epochs=epochs)
        batches: Any = [local_slice(BATCH)] * STEPS
        self.trainer.fit(self.model, DataLoader(batches, batch_size=None), ckpt_path=checkpoint)
        return self.model.position if checkpoint else None

    def _fit_in_loop(self, checkpoint: Any) -> int | None:
        model = self.model
        optimizer = adam(model.parameters())
        wrapped = model
        if self.runtime == "fabric":
            wrapped, optimizer = self.fabric.setup(model, optimizer)
        elif dist.is_initialized() and model.kind != "replicas":
            wrapped = DistributedDataParallel(model)
        self.state = {"model": model, "optimizer": optimizer}
        rest = self._checkpointer().load(checkpoint, dict(self.state)) if checkpoint else {}
        for _ in range(STEPS):
            optimizer.zero_grad()
            model.exchange.join(wrapped(local_slice(BATCH))).backward()
            optimizer.step()
        return rest.get("position")

    def save(self, path: Any) -> None:
        if self.runtime == "lightning":
            self.trainer.save_checkpoint(path)
        else:
            self._checkpointer().save(path, {**self.state, "position": position()})

    def _checkpointer(self) -> Any:
        return self.fabric if self.runtime == "fabric" else self.model.rank_local_parameters


def reference(kind: str, *runs: int, table: Tensor = TABLE) -> tuple[Tensor, Tensor]:
    """Return the trunk and table from a single process. Each run gets a new optimizer."""
    trunk = TRUNK.clone().requires_grad_()
    table = table.clone().requires_grad_()
    for steps in runs:
        optimizer = adam([trunk, table])
        for _ in range(steps):
            optimizer.zero_grad()
            reference_loss(kind, trunk, table).backward()
            optimizer.step()
    return trunk, table


def reference_loss(kind: str, trunk: Tensor, table: Tensor) -> Tensor:
    logits = BATCH @ trunk.T @ table.T
    if kind == "loss":
        labels = torch.arange(4)
        cross_entropy = nn.functional.cross_entropy
        return (cross_entropy(logits, labels) + cross_entropy(logits.T, labels)) / 2
    return (logits.tanh().sum(1) - 1).square().mean()


class WithSampler(pl.LightningModule):
    """Records its batches, of which there are three per epoch."""

    def __init__(self, topology: Mesh) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.weight = torch.nn.Parameter(torch.ones(()))
        self.exchange = Exchange(topology, LightningAdapter(self))
        self.sampler = global_batch_sampler(range(11), self.exchange, batch_size=4, replicate=())
        self.batches: list[list[int]] = []

    def train_dataloader(self) -> Any:
        dataset: Any = range(11)
        return DataLoader(dataset, batch_sampler=self.sampler)

    def training_step(self, batch: Tensor) -> Tensor:
        self.batches.append(batch.tolist())
        return self.weight.square()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Noise:
    def __len__(self) -> int:
        return 11

    def __getitem__(self, index: int) -> list[int]:
        return [index, random.randrange(100)]


def in_random_order(_epoch: int) -> list[int]:
    return [random.randrange(11) for _ in range(11)]


class WithSeededData(WithSampler):
    """Has its own order, and augments its samples."""

    def __init__(self, topology: Mesh) -> None:
        super().__init__(topology)
        options: Any = {"batch_size": 4, "replicate": ()}
        self.sampler = global_batch_sampler(in_random_order, self.exchange, **options)
        self.dataset = SeededDataset(Noise())
        self.collate_fn = SeededDataset.seeded_collate(torch.tensor)

    def train_dataloader(self) -> Any:
        options = {"batch_sampler": self.sampler, "collate_fn": self.collate_fn}
        return StatefulDataLoader(self.dataset, **options)


class Stream(IterableDataset[int]):
    """Counts up to 3, and saves how far it got."""

    count = 0

    def __iter__(self) -> Iterator[int]:
        while self.count < 3:
            self.count += 1
            yield self.count

    def state_dict(self) -> dict[str, int]:
        return {"count": self.count}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.count = state["count"]


def make_stream_loader() -> Any:
    exchange = Exchange(Ring, RawDDPAdapter(device="cpu"))
    return even_steps(StatefulDataLoader(Stream(), batch_size=None), exchange, mode="min_size")


def make_encoder() -> nn.TransformerEncoder:
    """Return a tiny encoder whose weights don't depend on a random generator."""
    layer = nn.TransformerEncoderLayer(2, 2, 1, dropout=0, batch_first=True)
    encoder = nn.TransformerEncoder(layer, 1).double().eval().requires_grad_(False)
    # A single storage keeps the file small.
    nn.utils.vector_to_parameters(torch.arange(64.0).double().sin(), encoder.parameters())
    return encoder


def make_replica(**options: Any) -> dict[str, Any]:
    """Return a model and an optimizer that lowers its weight by 1 per step."""
    model = nn.ParameterDict({"weight": torch.zeros(())})
    independent_replicas(model, Exchange(Ring, RawDDPAdapter(device="cpu")), **options)
    return {"model": model, "optimizer": torch.optim.Adam(model.parameters(), lr=1.0)}
