"""Tests for ``samples=`` of ``rank_local``, against which the first batch is checked."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Adapter,
    Exchange,
    Mesh,
    Ring,
    SeededDataset,
    distributed_sampler,
    global_batch_sampler,
    rank_local,
)
from collectives.errors import ArgumentError, CollectivesError, ExchangeMismatch
from collectives.testing import simulate
from tests.support.docs import advises
from tests.support.rank_local_jobs import (
    adam,
    assert_same,
    linear,
    make_fabric,
    make_trainer,
    random,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning", "ignore:::lightning_fabric")

DATA: Any = random(7, 8, 3)
MESH = Mesh((2, 2), axes=("data", "tensor"))
DIFFERENT = r'ranks \[0, 1\] got different first batches, but samples="same"'
EQUAL = r'ranks \[0, 1\] got the same first batch, but samples="split"'


class TensorParallel(pl.LightningModule):
    """A shared trunk, and two shards whose outputs are added."""

    def __init__(self, rank: int, samples: Any, axis: str | None = None) -> None:
        super().__init__()
        self.axis = axis
        self.trunk = linear(0)
        self.shard = linear(1 + rank % 2)
        self.exchange = Exchange(MESH if axis else Ring, LightningAdapter(self), timeout=30)
        rank_local(self, self.exchange, "shard", samples=samples, axis=axis)

    def training_step(self, x: Tensor) -> Any:
        output = self.exchange.all_reduce(self.shard(self.trunk(x)), axis=self.axis)
        return (output - x).square().mean()

    def configure_optimizers(self) -> Any:
        return adam(self.parameters())


class WithSampler(TensorParallel):
    def train_dataloader(self) -> DataLoader[Tensor]:
        axes = self.axis or self.exchange.topology.axes
        sampler: Any = distributed_sampler(DATA, self.exchange, replicate=axes, shuffle=False)
        return DataLoader(DATA, 2, sampler=sampler)


def check_against_single_process(module: TensorParallel, rank: int, batch_size: int) -> None:
    layers = nn.ModuleList(linear(seed) for seed in range(3))
    trunk, *shards = layers
    optimizer = adam(layers.parameters())
    for x in DATA.split(batch_size):
        optimizer.zero_grad()
        (sum(shard(trunk(x)) for shard in shards) - x).square().mean().backward()
        optimizer.step()
    assert_same(module.trunk.state_dict(), trunk.state_dict())
    assert_same(module.shard.state_dict(), shards[rank % 2].state_dict())


@pytest.mark.slow
@pytest.mark.ranks(2, 4, timeout=100)
def test_same_rejects_lightnings_sampler(rank: int, world_size: int) -> None:
    axis = "tensor" if world_size == 4 else None
    with pytest.raises(ExchangeMismatch, check=advises(f"{DIFFERENT}.*replicate=")):
        make_trainer(use_distributed_sampler=True).fit(
            TensorParallel(rank, "same", axis), DataLoader(DATA, 2)
        )
    module = WithSampler(rank, "same", axis)
    make_trainer(use_distributed_sampler=True).fit(module)
    check_against_single_process(module, rank, batch_size=world_size)
    with pytest.raises(ExchangeMismatch, match=EQUAL):
        make_trainer().fit(WithSampler(rank, "split", axis))


@pytest.mark.ranks(2, timeout=100)
def test_suggested_fixes(rank: int) -> None:
    module = TensorParallel(rank, "same")
    make_trainer(use_distributed_sampler=False).fit(module, DataLoader(DATA, 2))
    check_against_single_process(module, rank, batch_size=2)
    loader = DataLoader(DATA, 2, sampler=DistributedSampler(DATA))
    make_trainer(use_distributed_sampler=False).fit(TensorParallel(rank, "split"), loader)
    for splits in (True, False):
        trainer = make_trainer(use_distributed_sampler=splits)
        trainer.fit(TensorParallel(rank, "own"), DataLoader(DATA, 2))


class Pipeline(pl.LightningModule):
    """Two stages. The first reads inputs from its loader, and the second reads labels."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        self.stages = nn.ModuleDict({str(rank): linear(rank)})
        self.exchange = Exchange(Ring, LightningAdapter(self), timeout=30)

    def train_dataloader(self) -> DataLoader[Tensor]:
        return DataLoader(DATA, 3)

    def training_step(self, x: Tensor) -> Any:
        (stage,) = self.stages.values()
        is_first = self.exchange.rank == 0
        hidden = self.exchange.permute(stage(x) if is_first else None, [(0, 1)], shapes="discover")
        loss = None if is_first else cross_entropy(stage(hidden), x.argmax(1))
        return self.exchange.broadcast(loss, 1)

    def configure_optimizers(self) -> Any:
        return adam(self.parameters())


class FixedPipeline(Pipeline):
    def __init__(self, rank: int) -> None:
        super().__init__(rank)
        rank_local(self, self.exchange, "stages", samples="same")

    def train_dataloader(self) -> DataLoader[Tensor]:
        axes = self.exchange.topology.axes
        sampler: Any = distributed_sampler(DATA, self.exchange, replicate=axes)
        return DataLoader(DATA, 3, sampler=sampler)


class PipelineWithGlobalBatches(FixedPipeline):
    def train_dataloader(self) -> DataLoader[Tensor]:
        sampler = global_batch_sampler(
            DATA, self.exchange, batch_size=3, replicate="ring", shuffle=False
        )
        return DataLoader(SeededDataset(DATA), batch_sampler=sampler)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize(
    ("fixed", "shuffle"), [(PipelineWithGlobalBatches, False), (FixedPipeline, True)]
)
def test_following_the_hint_for_a_pipeline_matches_a_single_process(
    rank: int, fixed: type[FixedPipeline], shuffle: bool
) -> None:
    hint = r"pass all of its per-rank modules to rank_local.* same name and shape on all ranks"
    with pytest.raises(ExchangeMismatch, check=advises(hint)):
        make_trainer(use_distributed_sampler=True).fit(Pipeline(rank))
    half_fixed = Pipeline(rank)
    rank_local(half_fixed, half_fixed.exchange, "stages", samples="same")
    next_hint = r"global_batch_sampler\(.* every axis whose ranks share.*distributed_sampler\("
    with pytest.raises(ExchangeMismatch, check=advises(next_hint)):
        make_trainer(use_distributed_sampler=True).fit(half_fixed)
    module = fixed(rank)
    make_trainer(use_distributed_sampler=True, max_epochs=2).fit(module)

    model = nn.Sequential(linear(0), linear(1))
    optimizer = adam(model.parameters())
    sampler: Any = DistributedSampler(DATA, num_replicas=1, rank=0, shuffle=shuffle)
    for epoch in range(2):
        sampler.set_epoch(epoch)
        for x in DataLoader(DATA, 3, sampler=sampler):
            optimizer.zero_grad()
            cross_entropy(model(x), x.argmax(1)).backward()
            optimizer.step()
    assert_same(module.stages[str(rank)].state_dict(), model[rank].state_dict())


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_a_resumed_run_is_checked(rank: int, tmp_path: Path) -> None:
    trainer = make_trainer()
    trainer.fit(WithSampler(rank, "same"))
    trainer.save_checkpoint(tmp_path / "a")
    make_trainer(max_epochs=2).fit(WithSampler(rank, "same"), ckpt_path=tmp_path / "a")
    trainer = make_trainer(max_epochs=2, use_distributed_sampler=True)
    with pytest.raises(ExchangeMismatch, match=DIFFERENT):
        trainer.fit(TensorParallel(rank, "same"), DataLoader(DATA, 2), ckpt_path=tmp_path / "a")


class Evaluated(TensorParallel):
    def validation_step(self, x: Tensor) -> None:
        self.log("loss", self.training_step(x), sync_dist=True)

    def test_step(self, x: Tensor) -> None:
        self.training_step(x)

    def predict_step(self, x: Tensor) -> Any:
        return self.training_step(x)

    def val_dataloader(self) -> DataLoader[Tensor]:
        axes = self.axis or self.exchange.topology.axes
        sampler: Any = distributed_sampler(DATA, self.exchange, replicate=axes, shuffle=False)
        return DataLoader(DATA, 2, sampler=sampler)


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(2, 4, timeout=100)
@pytest.mark.filterwarnings("ignore:Using `DistributedSampler` with the dataloaders")
def test_same_also_applies_to_evaluation(rank: int, world_size: int) -> None:
    module = Evaluated(rank, "same", "tensor" if world_size == 4 else None)
    hidden = linear(0)(DATA)
    expected = (linear(1)(hidden) + linear(2)(hidden) - DATA).square().mean().item()
    result = make_trainer(use_distributed_sampler=True).validate(module)
    assert result == [{"loss": pytest.approx(expected)}]
    for stage in ("validate", "test", "predict"):
        run = getattr(make_trainer(use_distributed_sampler=True), stage)
        with pytest.raises(ExchangeMismatch, match="got different evaluation batches"):
            run(module, DataLoader(DATA, 2))


@pytest.mark.ranks(2, timeout=100)
def test_shared_layers_can_evaluate_different_samples(rank: int) -> None:
    class Embedding(TensorParallel):
        def predict_step(self, x: Tensor) -> Any:
            return self.exchange.all_gather(self.trunk(x))

    trainer = make_trainer()
    (output,) = trainer.predict(Embedding(rank, "own"), DataLoader(DATA.chunk(2)[rank], 4))
    assert_same(output, linear(0)(DATA))


@pytest.mark.sample("ranks=3")
@pytest.mark.ranks(1, 3, 4, timeout=100)
def test_same_applies_to_fabrics_loaders(rank: int, world_size: int) -> None:
    axis = "tensor" if world_size == 4 else None
    num_shards = 2 if axis else world_size

    def start(samples: Any = "same", *, early_loader: bool = False) -> tuple[Any, Any, Exchange]:
        fabric = make_fabric(precision="64-true")
        fabric.launch()
        if early_loader:
            fabric.setup_dataloaders(DataLoader(DATA, 2))
        exchange = Exchange(MESH if axis else Ring, FabricAdapter(fabric))
        shard = linear(rank % num_shards)
        rank_local(shard, exchange, "*", samples=samples, axis=axis)
        return fabric, fabric.setup(shard), exchange

    start("own", early_loader=True)
    if world_size == 1:
        start(early_loader=True)
        return
    message = r"each rank different samples, but samples=.same.*distributed_sampler\(dataset"
    with pytest.raises(ExchangeMismatch, match=message):
        start(early_loader=True)
    fabric, model, exchange = start()
    by_batch = DataLoader(DATA, batch_sampler=BatchSampler(range(8), 2, drop_last=False))
    for loader in (DataLoader(DATA, 2), DataLoader(DATA, None), by_batch):
        with pytest.raises(ExchangeMismatch, match=message):
            fabric.setup_dataloaders(loader)

    axes = axis or "ring"
    sampler: Any = distributed_sampler(DATA, exchange, replicate=axes, shuffle=False)
    for x in fabric.setup_dataloaders(DataLoader(DATA, 2, sampler=sampler)):
        with torch.no_grad():
            output = exchange.all_reduce(model.module(x), axis=axis)
        assert_same(output, sum(linear(i)(x) for i in range(num_shards)))


class EpochStream:
    """Yields the given batches, which differ from one epoch to the next."""

    def __init__(self, *epochs: list[Any]) -> None:
        self.epochs = iter(epochs)

    def __iter__(self) -> Iterator[Any]:
        yield from next(self.epochs, [])


@pytest.mark.ranks(2, timeout=100)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_unusual_first_batches_do_not_hang(rank: int) -> None:
    class TakesIterator(TensorParallel):
        def training_step(self, dataloader_iter: Any) -> Any:
            return super().training_step(next(dataloader_iter)[0])

    x = random(rank, 2, 3)
    make_trainer().fit(TakesIterator(rank, "split"), EpochStream([x, x]))

    starts_with_none = [[None, x], [x, None]][rank]
    module = TensorParallel(rank, "split")
    module.trunk.requires_grad_(False)
    module.training_step = lambda x: module.shard(x).sum()  # type: ignore[method-assign]
    make_trainer().fit(module, EpochStream(starts_with_none))

    starts_empty = [EpochStream([], [x, x]), EpochStream([x, x])][rank]
    warnings.filterwarnings("error", "fit: the ranks have .* batches")  # The guide has this line.
    with pytest.raises((UserWarning, CollectivesError), match="even_steps"):
        make_trainer(max_epochs=3).fit(TensorParallel(rank, "split"), starts_empty)


@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("runtime", ["Fabric", "DDP"])
def test_loops_check_the_first_arguments_of_ddp(runtime: str, rank: int) -> None:
    def wrap(samples: Any) -> Any:
        model = linear(0)
        if runtime == "DDP":
            rank_local(model, Exchange(Ring, RawDDPAdapter()), "bias", samples=samples)
            return DistributedDataParallel(model)
        fabric = make_fabric(precision="64-true")
        fabric.launch()
        rank_local(model, Exchange(Ring, FabricAdapter(fabric)), "bias", samples=samples)
        return fabric.setup(model)

    warm_up = torch.zeros_like(DATA[0])
    for samples, first, expected in [
        ("same", warm_up + rank, DIFFERENT),
        ("split", warm_up, EQUAL),
    ]:
        with pytest.raises(ExchangeMismatch, match=expected):
            wrap(samples)(input=first)
        wrapped = wrap("own")  # This is the remedy if the arguments aren't just the batch.
        wrapped(input=first).sum().backward()
        torch.testing.assert_close(wrapped.module.bias.grad, torch.full((3,), 0.5).double())
    wrapped = wrap("same")
    with torch.no_grad():
        wrapped(DATA[rank])
    for x in (DATA, DATA[rank]):
        wrapped(x).sum().backward()


@dataclass
class BatchRecord:
    value: object


@pytest.mark.parametrize(
    ("first", "second", "rejected"),
    [
        (DATA, DATA.flip(0), "same"),
        (DATA.bfloat16().T, DATA.bfloat16().T.contiguous(), "split"),
        (["a", "b"], ["b", "a"], "same"),
        ({"x": (DATA, 1)}, {"x": (DATA, 2)}, "same"),
        (BatchRecord(np.arange(2)), BatchRecord(np.arange(2)[::-1]), "same"),
        ((0, "", None, DATA[:0]), (0, "", None, DATA[:0]), "split"),
        ((object(), 1), (object(), 2), "same"),
        ((object(), 1), (object(), 1), None),
        (DATA.to_sparse(), DATA.to("meta"), None),
        (None, DATA, None),
        ((), (), None),
    ],
)
@pytest.mark.parametrize("samples", ["same", "split", "own"])
def test_what_is_compared(
    first: object, second: object, rejected: str | None, samples: Any
) -> None:
    def program(adapter: Adapter) -> bool:
        exchange = Exchange(Ring, adapter)
        local_params = rank_local(linear(0), exchange, "weight", "bias", samples=samples)
        try:
            local_params._local_state.grad_hooks.check_samples([first, second][exchange.rank])
        except ExchangeMismatch:
            return True
        return False

    assert simulate(2, program) == [samples == rejected] * 2


def test_samples_is_required_and_equal_on_all_ranks() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        wrong: Any
        for wrong in ({}, {"samples": "all"}):
            with pytest.raises(
                ArgumentError, check=advises(r'needs. .*"split" .* "same" .* "own" ')
            ):
                rank_local(linear(0), exchange, "bias", **wrong)
        with pytest.raises(ArgumentError, match="axis= or samples= differs across ranks"):
            rank_local(linear(0), exchange, "bias", samples="same" if exchange.rank else "own")

    simulate(2, program)
