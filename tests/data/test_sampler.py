"""The sampler gives the same samples to the ranks that split them, and its remedies work."""

from __future__ import annotations

import multiprocessing
import random
from typing import Any

import numpy as np
import pytest
import torch
from lightning import LightningModule, Trainer, seed_everything
from lightning.pytorch import strategies
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, distributed_sampler
from collectives.errors import ArgumentError, ExchangeMismatch, TopologyError
from collectives.parallel.consistency import check_same_sample
from collectives.testing import simulate
from tests.support.docs import advises
from tests.support.lightning_runners import GroupEnvironment


@pytest.mark.parametrize(
    ("replicate", "groups"),
    [
        ("x", [[0, 1, 2], [3, 4, 5]]),
        (0, [[0, 3], [1, 4], [2, 5]]),
        (("y", "x"), [[0, 1, 2, 3, 4, 5]]),
        ((), [[0], [1], [2], [3], [4], [5]]),
    ],
)
def test_sampler_replicates_along_the_axes_and_partitions_across_the_others(
    replicate: Any, groups: list[list[int]]
) -> None:
    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Mesh((2, 3), axes=("y", "x")), adapter)
        return list(distributed_sampler(range(12), exchange, replicate=replicate))

    samples = simulate(6, program)
    assert all(samples[rank] == samples[group[0]] for group in groups for rank in group)
    assert sorted(index for group in groups for index in samples[group[0]]) == list(range(12))


@pytest.mark.parametrize("options", [{"seed": 7}, {"drop_last": True}, {"shuffle": False}], ids=str)
def test_sampler_takes_the_options_of_torchs_sampler(options: dict[str, Any]) -> None:
    dataset: Any = range(11)

    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Mesh((3, 2), axes=("y", "x")), adapter)
        return list(distributed_sampler(dataset, exchange, replicate="x", **options))

    for rank, indices in enumerate(simulate(6, program)):
        assert indices == list(DistributedSampler(dataset, 3, rank // 2, **options))


def test_sampler_rejects_invalid_arguments() -> None:
    def program(adapter: Adapter) -> None:
        with pytest.raises(ArgumentError, match="map-style"):
            distributed_sampler(iter([1]), Exchange(Ring, adapter))  # type: ignore[arg-type]
        with pytest.raises(TopologyError, match="distributed_sampler"):
            distributed_sampler([1], Exchange(Mesh((1, 1)), adapter), replicate="ring")

    simulate(1, program)


def make_trainer(world_size: int, **options: Any) -> Trainer:
    plugins = GroupEnvironment()
    return Trainer(
        accelerator="cpu", devices=world_size, plugins=plugins, barebones=True, **options
    )


@pytest.mark.sample("ranks=4")
@pytest.mark.ranks(2, 3, 4)
def test_sampler_rejects_a_subgroup_and_its_fixes_work(rank: int, world_size: int) -> None:
    replicas = 3 if world_size == 3 else 2
    mesh = init_device_mesh("cpu", (replicas, world_size // replicas), mesh_dim_names=("dp", "cp"))
    for exchange in (
        Exchange.from_device_mesh(mesh["cp"]),
        Exchange(Ring, RawDDPAdapter(mesh.get_group("cp"))),
    ):
        with pytest.raises(ArgumentError, match=r"over all \d ranks.*group=.*WORLD"):
            distributed_sampler(range(6), exchange)
        if exchange.size > 1:
            with pytest.raises(ExchangeMismatch, check=advises("an Exchange over all ranks")):
                check_same_sample([torch.tensor(rank)], exchange, [0], "shard")

    data: Any = range(6)
    expected = list(data[rank // mesh["cp"].size() :: replicas])
    adapter = RawDDPAdapter(group=torch.distributed.group.WORLD)
    as_hinted = Exchange(Mesh(mesh.shape, axes=("dp", "cp")), adapter)
    for whole in (as_hinted, Exchange.from_device_mesh(mesh)):
        assert list(distributed_sampler(data, whole, replicate="cp", shuffle=False)) == expected
    replica = mesh["dp"].get_local_rank()
    assert list(DistributedSampler(data, replicas, replica, shuffle=False)) == expected

    alone = Exchange(Ring, RawDDPAdapter(alone=True))
    assert len(distributed_sampler(data, alone, replicate=())) == 6
    assert simulate(
        1, lambda adapter: len(distributed_sampler(data, Exchange(Ring, adapter), replicate=()))
    ) == [6]


@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers.
@pytest.mark.ranks(4)
def test_sampler_rejects_one_axis_of_the_mesh_of_a_trainer(rank: int) -> None:
    class Module(LightningModule):
        def configure_model(self) -> None:
            pass

        def predict_dataloader(self) -> Any:
            data: Any = range(4)
            axis = "tensor_parallel"
            with pytest.raises(ArgumentError, match="over all 4 ranks, got one over 2"):
                distributed_sampler(data, Exchange(Ring, LightningAdapter(self, mesh_axis=axis)))
            assert self.device_mesh is not None
            whole = Exchange.from_device_mesh(self.device_mesh)
            sampler = distributed_sampler(data, whole, replicate=axis, shuffle=False)
            return DataLoader(data, sampler=sampler)

        def predict_step(self, batch: torch.Tensor) -> int:
            return int(batch)

    strategy = strategies.ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=2)
    assert make_trainer(4, strategy=strategy).predict(Module()) == [rank // 2, rank // 2 + 2]


class RandomCrops(Dataset[torch.Tensor]):
    """Each sample consists of one crop per source of random numbers."""

    def __len__(self) -> int:
        return 4

    def __getitem__(self, index: int) -> torch.Tensor:
        high = 2**30
        starts = int(torch.randint(high, ())), np.random.randint(high), random.randrange(high)
        return torch.tensor(starts)[:, None] + torch.arange(4)


class Augmented(LightningModule):
    def __init__(self, mesh: Mesh, num_workers: int, *, generator: bool) -> None:
        super().__init__()
        self.exchange = Exchange(mesh, LightningAdapter(self))
        self.num_workers, self.has_generator = num_workers, generator
        self.weight = torch.nn.Parameter(torch.ones(()))
        self.crops: list[torch.Tensor] = []

    def train_dataloader(self) -> Any:
        data = RandomCrops()
        sampler = distributed_sampler(data, self.exchange, replicate=1)
        generator = torch.Generator().manual_seed(sampler.rank) if self.has_generator else None
        return DataLoader(data, sampler=sampler, num_workers=self.num_workers, generator=generator)

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        check_same_sample([batch], self.exchange, [1], "shard")
        self.crops.append(batch[:, :, 0])
        if self.num_workers:
            torch.rand(self.global_rank)  # The default generators may drift apart during training.
        return self.weight.square()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers.
@pytest.mark.ranks(2, 3, 4, timeout=200)
def test_fixes_for_different_random_crops_work(world_size: int) -> None:
    multiprocessing.set_forkserver_preload([__name__])  # Saves each worker seconds of imports.
    mesh = Mesh((2, 2) if world_size == 4 else (1, world_size))
    seed_everything(0)
    make_trainer(world_size, max_epochs=2).fit(Augmented(mesh, 0, generator=False))

    module = Augmented(mesh, 2, generator=True)
    make_trainer(world_size, max_epochs=2).fit(module)
    # No crop is repeated in another worker, epoch or replica.
    crops = module.exchange.all_gather(torch.cat(module.crops), axis=0)
    assert [len(column.unique()) for column in crops.T] == [8] * 3

    class Rejected(Augmented):
        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            with pytest.raises(
                ExchangeMismatch, check=advises(r"\(sampler.rank\).*remove workers=True")
            ):
                super().training_step(batch)
            return self.weight.square()

    seed_everything(0, workers=True)
    make_trainer(world_size, max_steps=1).fit(Rejected(mesh, 1, generator=True))
