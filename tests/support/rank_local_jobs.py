"""Small jobs with different weights on each rank, plus a single-process equivalent of each."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytorch_lightning
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from adapters.fabric import RankLocalStrategy as FabricRankLocal
from adapters.lightning import LightningAdapter, RankLocalStrategy
from collectives import (
    Exchange,
    Graph,
    Mesh,
    RankLocalParameters,
    Ring,
    independent_replicas,
    rank_local,
)
from tests.support.docs import ROOT
from tests.support.lightning_runners import make_runtime

CLIP = 0.02
ACCUMULATE = 2
CLIPPED = {"gradient_clip_val": CLIP, "accumulate_grad_batches": ACCUMULATE}


def random(seed: int, *shape: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(*shape, generator=generator, dtype=torch.float64, device="cpu")


def linear(seed: int) -> nn.Linear:
    layer = nn.Linear(3, 3)
    layer.weight = nn.Parameter(random(seed, 3, 3))
    layer.bias = nn.Parameter(random(seed + 50, 3))
    return layer


def batches(rank: int) -> list[Tensor]:
    return [random(100 + 10 * rank + step, 4, 3) for step in range(4)]


def loader(rank: int) -> DataLoader[Tensor]:
    return DataLoader(batches(rank), batch_size=None)  # type: ignore[arg-type]


def adam(parameters: Any, **options: Any) -> torch.optim.Adam:
    """Return an Adam optimizer with a large eps, which makes it sensitive to gradient scale."""
    return torch.optim.Adam(parameters, lr=0.05, eps=0.1, **options)


def is_shard_key(key: object) -> bool:
    """Return whether a state dict's key only records which shard the state dict contains."""
    return isinstance(key, str) and "_rank_local_shard_" in key


def assert_same(actual: Any, expected: Any) -> None:
    """Compare values. Only a shard's state dict has a shard entry, so a reference may lack it."""
    if isinstance(expected, dict) and not any(map(is_shard_key, expected)):
        actual = {key: value for key, value in actual.items() if not is_shard_key(key)}
    torch.testing.assert_close(actual, expected, atol=1e-12, rtol=0, check_device=False)


def make_trainer(**options: Any) -> Any:
    return make_runtime("Trainer", **{"max_epochs": 1, "strategy": RankLocalStrategy(), **options})


def make_fabric(namespace: str = "lightning.pytorch", **options: Any) -> Any:
    return make_runtime("Fabric", namespace, strategy=FabricRankLocal(), **options)


@contextmanager
def library_warnings() -> Iterator[list[str]]:
    """Collect this library's warning messages. The list is filled in when the block exits."""
    messages: list[str] = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield messages
    for warning in caught:
        if Path(warning.filename).is_relative_to(ROOT / "collectives"):
            messages.append(str(warning.message))
        if Path(warning.filename).is_relative_to(ROOT / "adapters"):
            messages.append(str(warning.message))


class Experts:
    """A shared trunk plus one expert with buffers per rank. Every expert sees every sample."""

    topology: Any = Ring
    names: tuple[str, ...] = ("expert",)
    axis: str | None = None
    is_independent = False

    def build(self, model: Any, rank: int, _size: int) -> None:
        model.expert = nn.Sequential(linear(1 + rank), nn.BatchNorm1d(3).double(), nn.Tanh())
        model.trunk = linear(0)

    def mark(self, model: nn.Module, exchange: Exchange) -> RankLocalParameters:
        return rank_local(model, exchange, *self.names, samples="split", axis=self.axis)

    def loss(self, model: Any, x: Tensor, exchange: Exchange) -> Tensor:
        rows = exchange.all_gather(model.trunk(x), axis=self.axis)
        output: Tensor = exchange.reduce_scatter(model.expert(rows), axis=self.axis)
        return (output - x).square().mean()

    def after_step(self, model: Any, exchange: Exchange) -> None:
        """Communicate after the optimizer step."""

    def tie(self, models: Any) -> None:
        """Tie the shared modules across the per-rank models, for the single-process reference."""
        for model in models:
            model.trunk = models[0].trunk

    def mean_loss(self, models: Any, xs: Sequence[Tensor]) -> Any:
        """Return the mean of the per-rank losses, computed in a single process."""
        x = torch.cat(list(xs))
        rows = models[0].trunk(x)
        return (sum(model.expert(rows) for model in models) - x).square().mean()

    def after_reference_step(self, models: Any) -> None:
        """Do the single-process equivalent of :meth:`after_step`."""


class MeshExperts(Experts):
    """Two experts, each replicated on two data-parallel ranks that start with different weights."""

    topology = Mesh((2, 2), axes=("data", "expert"))
    axis = "expert"

    def build(self, model: Any, rank: int, _size: int) -> None:
        model.expert = nn.Sequential(linear(1 + rank), nn.Tanh())
        model.expert.unused = nn.Parameter(random(rank, 1))
        model.expert.register_buffer("constant", random(rank, 1))
        model.trunk = linear(0)

    def tie(self, models: Any) -> None:
        super().tie(models)
        models[2].expert = models[0].expert
        models[3].expert = models[1].expert

    def mean_loss(self, models: Any, xs: Sequence[Tensor]) -> Any:
        return super().mean_loss(models[:2], xs)


class Classes(Experts):
    """A seven-class head, sharded unevenly and stored as a parameter of the root module."""

    names = ("weight",)

    def build(self, model: Any, rank: int, size: int) -> None:
        model.weight = nn.Parameter(random(1, 7, 3).tensor_split(size)[rank].clone())
        model.trunk = linear(0)

    def loss(self, model: Any, x: Tensor, exchange: Exchange) -> Tensor:
        logits = exchange.all_gather(model.trunk(x)) @ model.weight.T
        return cross_entropy(exchange.all_to_all(logits, 0, 1), x.argmax(1) * 3)

    def mean_loss(self, models: Any, xs: Sequence[Tensor]) -> Any:
        weight = torch.cat([model.weight for model in models])
        x = torch.cat(list(xs))
        return cross_entropy(models[0].trunk(x) @ weight.T, x.argmax(1) * 3)


class Stages(Experts):
    """A pipeline with no shared parameters. Rank 1 has no parameters, and rank 2 has two layers."""

    topology = staticmethod(partial(Ring, periodic=False))
    names = ("stage*",)

    def build(self, model: Any, rank: int, _size: int) -> None:
        stages = [linear(1), nn.Tanh(), nn.Sequential(linear(2), linear(3))]
        model.add_module(f"stage{rank}", stages[rank])

    def last_loss(self, model: Any, x: Tensor, exchange: Exchange) -> Tensor:
        for rank in range(exchange.size):
            if rank > 0:
                x = exchange.shift(x)
            if rank == exchange.rank:
                x = model.get_submodule(f"stage{rank}")(x)
        return x.square().mean()

    def loss(self, model: Any, x: Tensor, exchange: Exchange) -> Tensor:
        return exchange.broadcast(self.last_loss(model, x, exchange), exchange.size - 1)

    def tie(self, models: Any) -> None:
        pass

    def mean_loss(self, models: Any, xs: Sequence[Tensor]) -> Any:
        x = xs[0]
        for rank, model in enumerate(models):
            x = model.get_submodule(f"stage{rank}")(x)
        return x.square().mean()


class Gossip(Experts):
    """Independent replicas whose weights move halfway to their mean after each step."""

    topology = staticmethod(Graph.complete)
    is_independent = True

    def build(self, model: Any, rank: int, _size: int) -> None:
        model.net = nn.Sequential(linear(rank), nn.BatchNorm1d(3).double())

    def mark(self, model: nn.Module, exchange: Exchange) -> RankLocalParameters:
        return independent_replicas(model, exchange, init_sync=False)

    def loss(self, model: Any, x: Tensor, _exchange: object = None) -> Tensor:
        output: Tensor = model.net(x)
        return (output - x).square().mean()

    @torch.no_grad()
    def after_step(self, model: Any, exchange: Exchange) -> None:
        weight = model.net[0].weight
        own = weight.clone()
        exchange.gossip_([weight])
        weight.lerp_(own, 0.5)

    def tie(self, models: Any) -> None:
        pass

    def mean_loss(self, models: Any, xs: Sequence[Tensor]) -> Any:
        return torch.stack(
            [self.loss(model, x) for model, x in zip(models, xs, strict=True)]
        ).mean()

    def after_reference_step(self, models: Any) -> None:
        weights = [model.net[0].weight for model in models]
        mean = torch.stack(weights).mean(0)
        for weight in weights:
            weight.lerp_(mean, 0.5)


EXPERTS = Experts()
JOBS = {"experts": EXPERTS, "classes": Classes(), "stages": Stages(), "gossip": Gossip()}


def jobs_for(size: int) -> list[Experts]:
    """Return the mesh job if there are 4 ranks, and all the other jobs otherwise."""
    return [MeshExperts()] if size == 4 else list(JOBS.values())


class Reference:
    """Trains every rank's shard in a single process with plain PyTorch."""

    def __init__(
        self, job: Experts, size: int, *, clip: float | None = None, accumulate: int = 1
    ) -> None:
        self.job = job
        self.clip = clip
        self.accumulate = accumulate
        self.models = nn.ModuleList(nn.Module() for _ in range(size))
        for rank, model in enumerate(self.models):
            job.build(model, rank, size)
        job.tie(self.models)
        self.optimizer = adam(self.models.parameters())
        self.steps = list(zip(*[batches(rank) for rank in range(size)], strict=True))

    def fit(self, epochs: int = 1, after_step: Callable[[], object] = lambda: None) -> Reference:
        self.models.train()
        for index, xs in enumerate(self.steps * epochs, 1):
            weight = len(xs) if self.job.is_independent else 1
            (self.job.mean_loss(self.models, xs) * weight / self.accumulate).backward()
            if index % self.accumulate == 0:
                self.step()
                after_step()
        return self

    @torch.no_grad()
    def step(self) -> None:
        if self.clip is not None:
            for model in self.models if self.job.is_independent else [self.models]:
                assert nn.utils.clip_grad_norm_(model.parameters(), self.clip) > self.clip
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.job.after_reference_step(self.models)

    def state(self, rank: int) -> dict[str, Any]:
        return self.models[rank].state_dict()

    @torch.no_grad()
    def test_loss(self) -> Any:
        return self.job.mean_loss(self.models.eval(), self.steps[-1])


def clipped_reference(job: Experts, size: int) -> Reference:
    return Reference(job, size, clip=CLIP, accumulate=ACCUMULATE)


class Net(nn.Module):
    """Runs a job under Fabric or plain DDP."""

    def __init__(self, job: Experts, exchange: Exchange) -> None:
        super().__init__()
        self.job = job
        self.exchange = exchange
        job.build(self, exchange.rank, exchange.size)

    def forward(self, x: Tensor) -> Tensor:
        return self.exchange.join(self.job.loss(self, x, self.exchange))


class _Hooks:
    """The LightningModule hooks that run a job under a Trainer.

    Only the call to ``job.mark`` is specific to ``rank_local``.
    """

    def __init__(
        self: Any, job: Experts, *, marked: bool = True, shard: tuple[int, int] | None = None
    ) -> None:
        super().__init__()
        self.job = job
        self.exchange = Exchange(job.topology, LightningAdapter(self), timeout=60)
        if marked:
            job.mark(self, self.exchange)
        if shard is not None:
            job.build(self, *shard)

    def configure_model(self: Any) -> None:
        if not list(self.children()):
            self.job.build(self, self.global_rank, self.trainer.world_size)

    def training_step(self: Any, x: Tensor) -> Any:
        return self.job.loss(self, x, self.exchange)

    def on_train_batch_end(self: Any, *_: object) -> None:
        if (self.trainer.fit_loop.batch_idx + 1) % self.trainer.accumulate_grad_batches == 0:
            self.job.after_step(self, self.exchange)

    def predict_step(self: Any, x: Tensor) -> Any:
        self.seen = self.exchange.all_reduce(self.training_step(x), "mean")
        return self.seen

    def validation_step(self: Any, x: Tensor) -> None:
        self.predict_step(x)
        self.log("own", float(self.global_rank - self.current_epoch), batch_size=1)

    def test_step(self: Any, x: Tensor) -> None:
        self.log("loss", self.predict_step(x), batch_size=1, reduce_fx="min")

    def configure_optimizers(self: Any) -> Any:
        return adam(self.parameters())


class Module(_Hooks, pl.LightningModule):
    """The LightningModule for the ``lightning`` package."""


class StandaloneModule(_Hooks, pytorch_lightning.LightningModule):
    """The LightningModule for the ``pytorch_lightning`` package."""


class SpawnedExperts(Experts):
    """Experts that are created in the main process, so they start out identical on all ranks."""

    def build(self, model: Any, _rank: int, size: int) -> None:
        super().build(model, 0, size)

    def loss(self, model: Any, x: Tensor, exchange: Exchange) -> Tensor:
        rows = exchange.all_gather(model.trunk(x)) * (1 + exchange.rank)
        output: Tensor = exchange.reduce_scatter(model.expert(rows + exchange.rank))
        return (output - x).square().mean()

    def mean_loss(self, models: Any, xs: Any) -> Any:
        x = torch.cat(xs)
        rows = models[0].trunk(x)
        outputs = [model.expert(rows * (1 + rank) + rank) for rank, model in enumerate(models)]
        return (sum(outputs) - x).square().mean()


class Spawned(Module):
    def train_dataloader(self) -> DataLoader[Tensor]:
        return loader(self.global_rank)

    test_dataloader = train_dataloader

    def test_step(self, x: Tensor) -> None:
        self.predict_step(x)

    def on_test_epoch_end(self) -> None:
        self.log("loss", self.seen)


def check_life_cycle(
    job: Experts,
    rank: int,
    size: int,
    folder: Path,
    kind: Any = Module,
    make_trainer: Callable[..., Any] = make_trainer,
    **options: Any,
) -> None:
    """Fit with clipping and accumulation, evaluate, fit again, and resume from the first fit."""
    options |= CLIPPED
    module = kind(job)
    expected = clipped_reference(job, size).fit()
    trainer = make_trainer(**options)
    trainer.fit(module, loader(rank), loader(rank))
    assert_same(module.state_dict(), expected.state(rank))
    path = folder / f"{type(job).__name__}.ckpt"
    trainer.save_checkpoint(path)
    for stage in (trainer.validate, trainer.test, trainer.predict):
        stage(module, loader(rank))
        assert_same(module.seen, expected.test_loss())

    make_trainer(**options).fit(module, loader(rank))
    expected.optimizer = adam(expected.models.parameters())
    assert_same(module.state_dict(), expected.fit().state(rank))

    resumed = kind(job)
    trainer = make_trainer(max_epochs=2, **options)
    trainer.fit(resumed, loader(rank), ckpt_path=path, weights_only=True)
    expected = clipped_reference(job, size).fit(2)
    assert_same(resumed.state_dict(), expected.state(rank))
    trainer.test(resumed, loader(rank))
    assert_same(resumed.seen, expected.test_loss())


class Buffered(pl.LightningModule):
    def __init__(self, **buffers: Tensor) -> None:
        super().__init__()
        self.net = nn.Sequential(linear(0))
        self.exchange = Exchange(Ring, LightningAdapter(self))
        for name, x in buffers.items():
            self.register_buffer(name, x, persistent=name != "mask")

    def training_step(self, x: Tensor) -> Any:
        return self.net(x).square().mean()

    def configure_optimizers(self) -> Any:
        return adam(self.parameters())
