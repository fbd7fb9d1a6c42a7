"""Small models with rank-local tensors, for the tests of saving and loading."""

from __future__ import annotations

from typing import Any

import lightning.pytorch as pl
import torch
from torch import Tensor, nn

from adapters.lightning import LightningAdapter
from collectives import (
    Adapter,
    Exchange,
    Mesh,
    RankLocalParameters,
    Ring,
    rank_local,
)
from tests.support.rank_local_jobs import (
    adam,
    linear,
    random,
)

ROWS = random(0, 24, 3)
WEIGHTS = random(1, 5, 3, 3)  # Five experts do not divide evenly among two or three ranks.


def build_experts(kind: str, shard: int, num_shards: int) -> Any:
    own = torch.arange(5).tensor_split(num_shards)[shard].tolist()
    if kind == "slices":
        return nn.Parameter(WEIGHTS[own])
    return nn.ParameterDict({str(index): WEIGHTS[index].clone() for index in own})


def stacked(experts: Any) -> Tensor:
    return experts if isinstance(experts, Tensor) else torch.stack(list(experts.values()))


def mixture_loss(model: Any, x: Tensor) -> Tensor:
    rows = model.exchange.all_gather(model.trunk(x), axis="expert")
    outputs = (rows @ stacked(model.experts)).tanh().sum(0)
    output: Tensor = model.head(model.exchange.reduce_scatter(outputs, axis="expert"))
    return (output - x).square().mean()


def mark(model: Any, kind: str) -> RankLocalParameters:
    dims = {"experts": 0} if kind == "slices" else None
    return rank_local(model, model.exchange, "experts", samples="split", axis="expert", dims=dims)


class Mixture(pl.LightningModule):
    """Five experts between two shared layers, as "slices" of a tensor or under global "names"."""

    def __init__(self, kind: str, layout: tuple[int, int] = (1, 1), experts: int = 5) -> None:  # noqa: ARG002
        super().__init__()
        self.save_hyperparameters("kind", "experts")  # The second is also the name of a tensor.
        self.kind = kind
        self.trunk = linear(0)
        self.exchange = Exchange(Mesh(layout, axes=("data", "expert")), LightningAdapter(self))
        mark(self, kind)

    def configure_model(self) -> None:
        if not hasattr(self, "experts"):
            num_shards = self.exchange.topology.shape[1]
            self.experts = build_experts(self.kind, self.exchange.rank % num_shards, num_shards)
            self.head = linear(1)

    def training_step(self, x: Tensor) -> Tensor:
        return mixture_loss(self, x)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return adam(self.parameters())


class PlainMixture(nn.Module):
    """The same model for use with Fabric, in a custom training loop, or without this library."""

    def __init__(self, kind: str, shard: int = 0, num_shards: int = 1) -> None:
        super().__init__()
        self.trunk = linear(0)
        self.experts = build_experts(kind, shard, num_shards)
        self.head = linear(1)
        self.exchange: Any = None

    def forward(self, x: Tensor) -> Tensor:
        if self.exchange is not None:
            loss: Tensor = self.exchange.join(mixture_loss(self, x))
            return loss
        output: Tensor = self.head((self.trunk(x) @ stacked(self.experts)).tanh().sum(0))
        return (output - x).square().mean()


def local_batches(rank: int, size: int) -> list[Tensor]:
    return [x[rank::size] for x in ROWS.split(12)]


def marked_layer(
    adapter: Adapter, value: float = 1.0, rows: int = 1, name: str = "bias", **options: Any
) -> tuple[nn.Linear, RankLocalParameters]:
    exchange = Exchange(Ring, adapter)
    model = nn.Linear(1, 1)
    nn.init.constant_(model.weight, value)
    model.bias = nn.Parameter(torch.full((rows,), value + exchange.rank))
    return model, rank_local(model, exchange, name, samples="own", **options)
