"""Tests that inspect or patch private modules of the samplers and of ``gather_samples``."""

from __future__ import annotations

import multiprocessing
import random
from collections import Counter
from typing import Any

import numpy as np
import pytest
import torch
from lightning import LightningModule, Trainer, seed_everything
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from adapters._lightning.trainer_state import is_plain_loader
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, distributed_sampler, gather_samples
from collectives._data.agreement import _Board
from collectives._data.loader_indices import unwrap_lightning_data
from collectives._data.packing import pack
from collectives._data.permutation import Permutation
from collectives._operations import host_values
from collectives._operations.host_values import MAX_MESSAGE_BYTES
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.parallel.consistency import check_same_sample
from collectives.parallel.distribute import _replica_of
from collectives.testing import simulate
from tests.support.batch_samplers import Recorder, batches_in, join, make_sampler
from tests.support.docs import advises
from tests.support.lightning_runners import GroupEnvironment, make_runtime
from tests.support.samples import on_ranks
from tests.support.simulated_nccl import sent_envelopes


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.
# ---- the order -----------------------------------------------------------------------------------


@pytest.mark.parametrize("length", [1, 2, 3, 7, 64, 65, 1000, 2**17 + 1])
def test_permutation_has_every_index_once(length: int) -> None:
    indices = Permutation(length, seed=0, epoch=0)[np.arange(length)]
    assert np.array_equal(np.sort(indices), np.arange(length))


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.
def test_order_never_changes() -> None:
    """Checkpoints only store a position in this order."""
    assert list(make_sampler()) == [[3, 2, 6, 7], [8, 4, 5, 9], [1, 0, 10]]
    assert Permutation(10**10 + 1, seed=-5, epoch=3)[np.array([0, 10**10])].tolist() == [
        8086776170,
        1537996908,
    ]


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.
def test_all_orders_of_a_tiny_dataset_are_equally_likely() -> None:
    orders = Counter(tuple(Permutation(4, 0, epoch)[np.arange(4)]) for epoch in range(2400))
    assert len(orders) == 24
    assert sum((count - 100) ** 2 / 100 for count in orders.values()) < 50  # p = 0.001


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.
def test_neighbors_end_up_far_apart() -> None:
    """A dataset that's sorted by class must give well-mixed batches."""
    indices = Permutation(10**6, 0, 0)[np.arange(10**5)]
    for labels in (indices // 10**5, indices % 10):
        pairs = np.bincount(10 * labels[:-1] + labels[1:], minlength=100)
        assert ((pairs - 1000) ** 2 / 1000).sum() < 150  # p = 0.001


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.
# ---- batches -------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"drop_last": True}, {"shuffle": False}], ids=str)
@pytest.mark.parametrize(("length", "batch_size"), [(0, 4), (3, 4), (12, 4), (13, 6), (40_001, 7)])
def test_global_batches_match_a_single_process(
    length: int, batch_size: int, options: dict[str, Any]
) -> None:
    def program(adapter: Adapter) -> list[list[int]]:
        ring = Exchange(Ring, adapter)
        sampler = make_sampler(length, ring, batch_size=batch_size, allow_empty=True, **options)
        batches = list(sampler)
        assert len(batches) == len(sampler)
        return batches

    order = np.arange(length)
    if options.get("shuffle", True):
        order = Permutation(length, 0, 0)[order]
    drop_last = options.get("drop_last", False)
    expected = list(torch.utils.data.BatchSampler(order.tolist(), batch_size, drop_last))
    for size in (1, 2, 3, 5):
        by_rank = simulate(size, program)
        assert join(by_rank) == expected
        for step in zip(*by_rank, strict=True):
            assert max(map(len, step)) - min(map(len, step)) <= 1


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.
def test_replicated_axis() -> None:
    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Mesh((3, 2), axes=("data", "tile")), adapter)
        sampler = make_sampler(exchange=exchange, replicate="tile")
        assert (sampler.rank, sampler.num_replicas) == (exchange.rank // 2, 3)
        assert _replica_of(sampler, exchange.rank) == sampler.rank
        return list(sampler)

    by_rank = simulate(6, program)
    assert by_rank[0::2] == by_rank[1::2]
    assert join(by_rank[0::2]) == list(make_sampler())


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.
@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on workers.
@pytest.mark.sample("ranks=3")
@pytest.mark.ranks(1, 3)
def test_trainer_keeps_the_sampler() -> None:
    module = Recorder()
    data: Any = range(11)

    def make(**options: Any) -> Any:
        return DataLoader(data, batch_sampler=make_sampler(11, module.ring, **options))

    trainer = make_runtime("Trainer", use_distributed_sampler=True)
    loader = make()
    loader.batch_sampler.set_epoch(0)  # The Trainer's epoch takes precedence.
    trainer.fit(module, loader, make())
    assert module.batches == batches_in(0) + batches_in(1)
    assert is_plain_loader(trainer.train_dataloader)

    outputs = trainer.predict(module, make(drop_last=True))  # Prediction overrides drop_last.
    ids = gather_samples(outputs, module.ring, loader=trainer.predict_dataloaders)
    assert ids.tolist() == list(data)


def evaluate(loader: Any, exchange: Exchange) -> Any:
    return gather_samples(list(loader), exchange, loader=loader)


@pytest.mark.filterwarnings("ignore:::lightning", "ignore:::pytorch_lightning")
def test_records_with_unique_keys_are_sent_unpacked() -> None:
    rare = [{f"{i}.png": torch.ones(1)} for i in range(4)]
    _, *groups = pack([*rare, *[{"x": 1}] * 3])
    assert groups == [rare, (["x"], [[1, 1, 1]])]


@pytest.mark.filterwarnings("ignore:::lightning", "ignore:::pytorch_lightning")
@pytest.mark.slow
def test_a_million_file_names() -> None:
    count = 1_000_001
    names: Any = [f"a/long/path/to/the/images/{i:060}.png" for i in range(count)]
    assert len(names[0]) * count // 2 > MAX_MESSAGE_BYTES

    @on_ranks(2)
    def _(exchange: Exchange) -> None:
        sampler: Any = DistributedSampler(names, 2, exchange.rank, shuffle=False)
        is_right = evaluate(DataLoader(names, batch_size=4096, sampler=sampler), exchange) == names
        assert is_right


@pytest.mark.filterwarnings("ignore:::lightning", "ignore:::pytorch_lightning")
def test_unwrap_lightning_data() -> None:
    from lightning.fabric import Fabric
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
    from lightning.pytorch.overrides.distributed import _IndexBatchSamplerWrapper

    data: Any = range(3)
    loader: Any = DataLoader(data)
    unwrap = unwrap_lightning_data
    assert unwrap(Fabric(accelerator="cpu").setup_dataloaders(loader)) is loader
    assert unwrap(_IndexBatchSamplerWrapper(loader.batch_sampler)) is loader.batch_sampler
    assert unwrap(DistributedSamplerWrapper(data, num_replicas=1, rank=0).dataset) is data


def step(ids: Tensor) -> dict[str, Any]:
    """Return every kind of field. Only the record of sample 1 has a float."""
    return {
        "x": ids[:, None] * torch.ones(2),
        "unsigned": ids.to(torch.uint16),
        "array": ids.numpy(),
        "strings": np.array([str(i) for i in ids.tolist()]),
        "records": [{"y": torch.full((i,), 0.5 if i == 1 else i)} for i in ids.tolist()],
    }


@pytest.mark.parametrize(
    ("size", "max_peers"), [(6, 3), pytest.param(11, 6, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("dst", [None, 4])
def test_number_of_peers_is_logarithmic(
    size: int, max_peers: int, dst: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_values, "MAX_ONE_ROUND_RANKS", 1)  # As in a larger group.

    @on_ranks(size)
    def _(exchange: Exchange) -> None:
        # The ranks have 0 to 2 samples, and many of them repeat sample 0.
        batches = [torch.tensor([rank, 0][: rank % 3], dtype=torch.int64) for rank in range(size)]
        own = batches[exchange.rank]
        outputs = [step(own)] if len(own) else []
        is_receiver = dst in (None, exchange.rank)
        expected = repr(step(torch.cat(batches).unique()) if is_receiver else None)
        for ids in (own, [f"{i:02}" for i in own.tolist()]):
            assert repr(gather_samples(outputs, exchange, ids=ids, dst=dst)) == expected
        assert len(sent_envelopes(exchange)) <= max_peers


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


@pytest.mark.ranks(2)
def test_orders_from_an_earlier_run_in_the_same_store_are_ignored() -> None:
    for seed in ("first run", "second run"):
        assert _Board(torch.distributed.group.WORLD).post("epoch 0", seed) == seed
