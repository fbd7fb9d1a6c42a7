"""Tests that the demo trains the same on an accelerator as in a single CPU process."""

from __future__ import annotations

from collections.abc import Callable

import lightning
import pytest
import torch
import torch.distributed as dist
from lightning.fabric.strategies.ddp import DDPStrategy
from torch.testing import assert_close

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from examples import demo
from tests.support import accelerator

pytestmark = [pytest.mark.filterwarnings("ignore:::lightning"), accelerator.lightning_ddp]

STEPS = 6


def shorten_demo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo, "STEPS", STEPS)
    monkeypatch.setattr(demo, "RECORD_EVERY", 1)
    monkeypatch.setattr(demo, "BATCH_SIZE", 12)  # Two and three ranks get equal shards.


def fit(module: demo.Module, world_size: int) -> demo.TwoTowers:
    lightning.Trainer(
        accelerator="gpu",
        **accelerator.placement(world_size),
        strategy="ddp",
        max_epochs=1,
        use_distributed_sampler=False,
        barebones=True,
    ).fit(module)
    return module.model


def train_lightning(world_size: int) -> demo.TwoTowers:
    return fit(demo.Module(), world_size)


def train_fabric(world_size: int) -> demo.TwoTowers:
    placement = accelerator.placement(world_size)
    fabric = lightning.Fabric(accelerator="gpu", strategy="ddp", **placement)
    return demo.train_fabric(fabric)


def train_torchrun(_: int) -> demo.TwoTowers:
    return demo.train_plain(RawDDPAdapter())


def check(model: demo.TwoTowers) -> None:
    _, *trained = model.history  # The first record precedes the move to the device.
    assert [weights.device for weights in trained] == [accelerator.device()] * STEPS
    expected = demo.train_single_process()
    assert_close(model.cpu().state_dict(), expected.state_dict(), rtol=0, atol=1e-9)


@pytest.mark.sample(1)
@pytest.mark.parametrize("train", [train_lightning, train_fabric, train_torchrun])
@accelerator.ranks(2, 3, group=False)
def test_demo_matches_single_process(
    world_size: int, train: Callable[[int], demo.TwoTowers], monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten_demo(monkeypatch)
    check(train(world_size))


class ModuleWithOwnGroup(demo.Module):
    """Each pair of ranks shards the whole batch, so DDP averages two copies of one gradient."""

    def setup(self, stage: str) -> None:  # noqa: ARG002
        groups = [dist.new_group(members) for members in ([0, 2], [1, 3])]
        adapter = LightningAdapter(self, group=groups[self.global_rank % 2])
        self.ring = Exchange(Ring, adapter)

    def on_train_start(self) -> None:
        assert (self.ring.rank, self.ring.size) == (self.global_rank // 2, 2)


@pytest.mark.slow
@accelerator.ranks(4, group=False)
def test_group_created_in_setup(world_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_demo(monkeypatch)
    check(fit(ModuleWithOwnGroup(), world_size))


class SizedByTheRanks(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.exchange = Exchange(Ring, LightningAdapter(self))
        self.weight = torch.nn.Parameter(torch.ones(self.exchange.size))

    def forward(self, x: int) -> torch.Tensor:
        return self.exchange.shift(self.weight * x)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["nccl", "cpu:gloo,cuda:nccl", "gloo"])
@pytest.mark.filterwarnings("ignore:tensors on .* are staged through host memory")
@accelerator.ranks(2, group=False)
def test_module_reads_the_size_before_fabric_moves_it(
    rank: int, world_size: int, backend: str
) -> None:
    strategy = DDPStrategy(process_group_backend=backend)
    placement = accelerator.placement(world_size)
    fabric = lightning.Fabric(accelerator="gpu", strategy=strategy, **placement)
    fabric.launch()
    model = fabric.setup(SizedByTheRanks())
    assert model(rank).tolist() == [(rank - 1) % world_size] * world_size
    assert model.exchange.device == accelerator.device()


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["nccl", "cpu:gloo,cuda:nccl"])
@accelerator.ranks(2, group=False)
def test_module_on_the_cpu_and_a_group_without_a_device(rank: int, backend: str) -> None:
    accelerator.init_process_group(backend, eager=False)
    model = SizedByTheRanks()
    assert dist.group.WORLD is not None
    is_bound = dist.group.WORLD.bound_device_id is not None  # torch 2.16 always binds a GPU.
    device = accelerator.device() if backend == "nccl" or is_bound else torch.device("cpu")
    assert model.exchange.device == device
    assert model.to(device)(rank).tolist() == [1 - rank] * 2


@pytest.mark.slow
@accelerator.ranks(2, group=False)
def test_module_may_stay_on_the_cpu_in_a_job_with_gpus(rank: int) -> None:
    accelerator.init_process_group("cpu:gloo,cuda:nccl")
    model = SizedByTheRanks()
    model.exchange.join(model(rank).sum()).backward()
    assert_close(model.weight.grad, torch.full((2,), float(rank)))
