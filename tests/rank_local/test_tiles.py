"""Tests for the warnings and errors that tiles and frozen stages get, and for their remedies."""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

from adapters.lightning import LightningAdapter, RankLocalMixin
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, rank_local
from collectives.errors import ArgumentError, CheckpointError, ExchangeMismatch
from collectives.nn import local_shard
from collectives.testing import simulate
from tests.support.docs import advice_for
from tests.support.rank_local_jobs import (
    Buffered,
    Module,
    Reference,
    Stages,
    adam,
    assert_same,
    library_warnings,
    linear,
    loader,
    make_trainer,
    random,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


def warnings_of_fit(module: pl.LightningModule, rank: int, **options: Any) -> list[str]:
    with library_warnings() as messages:
        make_trainer(**options).fit(module, loader(rank))
    return messages


@pytest.mark.ranks(2, timeout=100)
def test_buffers_that_ddp_overwrites_warn(rank: int) -> None:
    tile = torch.eye(2)[rank]  # The tiles have the same sum.
    module = Buffered(
        depth=tile,
        index=tile.long(),
        mask=tile.bool(),
        shaped=torch.ones(2 + rank, 3 - rank),
        equal=torch.tensor(torch.nan),
    )
    messages = warnings_of_fit(module, rank, strategy=DDPStrategy())
    assert len(messages) == (rank == 0)
    assert all("overwrite depth, index, mask, shaped with" in text for text in messages)
    assert all("plain attribute" in advice_for(text) for text in messages)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_buffer_warns_once_whatever_overwrites_it(rank: int) -> None:
    def count(module: Buffered, **options: Any) -> int:
        module.register_buffer("mask", torch.eye(2)[rank])
        return sum("mask" in text for text in warnings_of_fit(module, rank, **options))

    marked = Buffered(own=torch.ones(1))
    rank_local(marked, marked.exchange, "own", samples="own")
    with pytest.raises(ExchangeMismatch, match="the buffers mask differ"):
        count(marked)
    assert count(Buffered().requires_grad_(False), limit_train_batches=0) == (rank == 0)
    assert count(Buffered(), strategy=DDPStrategy(init_sync=False)) == (rank == 0)
    if "forward_sync_buffers" in inspect.signature(nn.parallel.DistributedDataParallel).parameters:
        assert count(Buffered(), strategy=DDPStrategy(forward_sync_buffers=False)) == (rank == 0)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("hint", ["attribute", "rank_local", "ignored", "no broadcast"])
def test_uneven_tiles_that_ddp_leaves_alone_do_not_warn(hint: str, rank: int) -> None:
    tile = torch.tensor([True, False, False]).tensor_split(2)[rank]
    module: Any = Buffered(mask=tile.clone())
    options = {"strategy": DDPStrategy()}
    if hint == "attribute":
        module = Buffered()
        module.mask = tile.clone()
    elif hint == "rank_local":
        rank_local(module, module.exchange, "mask", samples="own")
        options = {}
    elif hint == "ignored":
        module._ddp_params_and_buffers_to_ignore = ["mask"]
    else:
        options = {"strategy": DDPStrategy(broadcast_buffers=False)}
    assert warnings_of_fit(module, rank, **options) == []
    assert_same(module.mask, tile)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_running_statistics_do_not_warn_in_a_second_fit(rank: int) -> None:
    module = Buffered()
    module.net.extend([nn.BatchNorm1d(3), nn.InstanceNorm1d(4, track_running_stats=True)]).double()
    for _ in range(2):
        assert warnings_of_fit(module, rank, strategy=DDPStrategy()) == []
        mean = module.get_buffer("net.1.running_mean")
        assert not torch.equal(*module.exchange.all_gather(mean).chunk(2))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_summed_loss_of_a_pipeline_matches_single_process(rank: int) -> None:
    class Summed(Stages):
        def loss(self, model: Any, x: Tensor, exchange: Exchange) -> Tensor:
            loss = self.last_loss(model, x, exchange)
            return exchange.all_reduce(loss if rank == 1 else x.new_zeros(()))

    module = Module(Summed())
    assert warnings_of_fit(module, rank) == []
    assert_same(module.state_dict(), Reference(Stages(), 2).fit().state(rank))


@pytest.mark.parametrize("replicas", [1, 2])
def test_summed_loss_of_tiles_matches_single_process(replicas: int) -> None:
    """The first of the three tiles has no sensors, but its cells affect the second tile's."""

    def program(adapter: Any, follows_advice: bool) -> Any:
        exchange = Exchange(Mesh((replicas, 3), axes=("data", "x")), adapter)
        replica, tile = divmod(exchange.rank, 3)
        model = nn.ParameterDict({"speed": random(0, 3, 2)[tile]})
        rank_local(model, exchange, "speed", samples="own", axis="x")
        field = model["speed"] * (1 + replica)
        field = field + exchange.shift(field, axis="x")
        own_loss = field.square().sum() if tile else field.new_zeros(())
        loss = exchange.all_reduce(own_loss, axis="x") if follows_advice else 3 * own_loss
        exchange.join(loss).backward()
        return model["speed"].grad

    speed = random(0, 3, 2).requires_grad_()
    for replica in range(replicas):
        (((speed[1:] + speed[:-1]) * (1 + replica)).square().sum() / replicas).backward()
    assert speed.grad is not None
    expected = list(speed.grad) * replicas
    with pytest.warns(UserWarning, match="looks like a placeholder") as caught:
        assert_same(simulate(3 * replicas, program, False), expected)
    advice = advice_for(str(caught[0].message))
    assert re.search(r"all_reduce\(own_loss\).*Don't multiply.*ignore the warning", advice)
    assert_same(simulate(3 * replicas, program, True), expected)


@pytest.mark.parametrize("dims", [{"net": (0, 1)}, {"net": {"y": 0, "x": 1}}, (0, 1)])
def test_several_dims_name_a_dtensor(dims: Any) -> None:
    module = Buffered()
    with pytest.raises(ArgumentError, match=r"one dimension for each name.*DTensor"):
        rank_local(module, module.exchange, "net", samples="own", dims=dims)


@pytest.mark.slow
@pytest.mark.ranks(4, timeout=100)
def test_dtensor_that_is_tiled_in_two_dimensions_matches_single_process() -> None:
    whole = random(0, 3, 5)
    mesh = init_device_mesh("cpu", (2, 2))
    speed: Any = nn.Parameter(distribute_tensor(whole, mesh, [Shard(0), Shard(1)]))
    exchange = Exchange(Mesh((2, 2)), RawDDPAdapter())
    exchange.join(exchange.all_reduce(local_shard(speed).square().sum())).backward()
    assert_same(speed.grad.full_tensor(), 2 * whole)


class FrozenFirst(pl.LightningModule):
    """A frozen layer on the first rank, and a trained layer on the last rank."""

    def __init__(self, names: str, *, has_empty_group: bool) -> None:
        super().__init__()
        layers = {"0": linear(0).requires_grad_(False), "1": linear(1)}
        self.layers = nn.ModuleDict({name: layers[name] for name in names})
        self.has_empty_group = has_empty_group
        self.exchange = Exchange(Ring, LightningAdapter(self))
        rank_local(self, self.exchange, "layers", samples="own")

    def training_step(self, x: Tensor) -> Tensor:
        x = self.exchange.shift(self.layers["0"](x) if "0" in self.layers else x)
        loss = self.layers["1"](x).square().mean() if "1" in self.layers else x.new_zeros(())
        return self.exchange.all_reduce(loss)

    def configure_optimizers(self) -> Any:
        trained = [x for x in self.parameters() if x.requires_grad]
        return adam([{"params": trained}]) if trained or self.has_empty_group else None


class OneDevice(RankLocalMixin, SingleDeviceStrategy):
    pass


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.filterwarnings("ignore:load_checkpoint.*differed across")
def test_frozen_stage_resumes_on_other_ranks_with_an_empty_group(rank: int, tmp_path: Path) -> None:
    def save(name: str, epochs: int, start: Path | None = None) -> None:
        trainer = make_trainer(max_epochs=epochs)
        module = FrozenFirst(str(rank), has_empty_group=name != "none")
        trainer.fit(module, loader(0), ckpt_path=start)
        trainer.save_checkpoint(tmp_path / name)

    def finish_alone(start: Path | None) -> dict[str, Any]:
        module = FrozenFirst("01", has_empty_group=False)
        trainer = pl.Trainer(accelerator="cpu", strategy=OneDevice(), barebones=True, max_epochs=4)
        trainer.fit(module, loader(0), ckpt_path=start)
        return module.state_dict()

    save("empty", 1)
    save("none", 1)
    save("none", 2, tmp_path / "none")  # As many ranks need no remedy.
    save("converted", 3, tmp_path / "none")
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
    with pytest.raises(CheckpointError, match=r"had no optimizer.*an empty parameter group"):
        finish_alone(tmp_path / "none")
    for name in ("empty", "converted"):
        assert_same(finish_alone(tmp_path / name), finish_alone(None))
