"""The sampler gives the same samples to the ranks that split them, and its remedies work."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from lightning import LightningModule, Trainer
from lightning.pytorch import strategies
from torch.utils.data import DataLoader, DistributedSampler

from adapters.lightning import LightningAdapter
from collectives import Adapter, Exchange, Mesh, Ring, distributed_sampler
from collectives.errors import ArgumentError, TopologyError
from collectives.testing import simulate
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
