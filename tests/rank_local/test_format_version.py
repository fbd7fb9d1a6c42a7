"""Checkpoints record their format version, and every reader rejects a newer one."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from torch import nn
from torch.utils.data import DataLoader

from adapters.fabric import FabricAdapter
from adapters.lightning import RankLocalStrategy
from collectives import Adapter, Exchange, Ring, rank_local, read_checkpoint
from collectives._rank_local import checkpoint_file, state_dict_hooks
from collectives.errors import CheckpointError
from collectives.testing import simulate
from tests.support.checkpoint_models import Mixture, local_batches, marked_layer
from tests.support.rank_local_jobs import (
    JOBS,
    Reference,
    Spawned,
    adam,
    assert_same,
    make_fabric,
    make_trainer,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")

is_rejected = partial(
    pytest.raises, CheckpointError, match="is in format 2, but .* up to format 1. Upgrade"
)


def write_next_format(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint_file, "FORMAT_VERSION", 2)
    monkeypatch.setattr(state_dict_hooks, "FORMAT_VERSION", 2)


def test_version_is_recorded_without_adding_a_key(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> None:
        model, local_params = marked_layer(adapter)
        local_params.save(tmp_path / "a", {"model": model})

    simulate(2, program)
    saved = torch.load(tmp_path / "a", weights_only=True)
    assert list(saved) == ["model"]
    assert saved._metadata[""] == {"rank_local_format": 1, "shard_entries": []}
    assert saved["model"]._metadata[""]["rank_local_format"] == 1


def test_custom_loop_rejects_a_newer_format(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def program(adapter: Adapter) -> None:
        model, local_params = marked_layer(adapter)
        wrapper = nn.Sequential(model)
        state = {"model": model, "wrapper": wrapper, "optimizer": adam(model.parameters())}
        for key, value in state.items():
            local_params.save(tmp_path / key, {key: value})
            with is_rejected():
                local_params.load(tmp_path / key, {key: value})
            with is_rejected():
                read_checkpoint(tmp_path / key)
        with is_rejected():
            model.load_state_dict(torch.load(tmp_path / "model")["model"])
        with is_rejected():
            wrapper.load_state_dict(torch.load(tmp_path / "wrapper")["wrapper"])
        with is_rejected():
            model.load_state_dict(model.state_dict())

    write_next_format(monkeypatch)
    simulate(2, program)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("is_async", [False, True])
def test_trainer_rejects_a_newer_format(
    is_async: bool, rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_next_format(monkeypatch)
    path = tmp_path / "last.ckpt"
    batches: Any = local_batches(rank, 2)
    trainer = make_trainer()
    trainer.fit(Mixture("names", (1, 2)), DataLoader(batches, None))
    if is_async:
        trainer.strategy.checkpoint_io = AsyncCheckpointIO(trainer.strategy.checkpoint_io)
    trainer.save_checkpoint(path)
    trainer.strategy.checkpoint_io.teardown()
    dist.barrier()
    with is_rejected():
        make_trainer().fit(Mixture("names", (1, 2)), DataLoader(batches, None), ckpt_path=path)
    with is_rejected():
        Mixture.load_from_checkpoint(path, layout=(1, 2))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_fabric_rejects_a_newer_format(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_next_format(monkeypatch)
    fabric = make_fabric()
    fabric.launch()
    model = nn.Linear(1, 1)
    rank_local(model, Exchange(Ring, FabricAdapter(fabric)), "bias", samples="own")
    state = {"model": fabric.setup(model)}
    fabric.save(tmp_path / "a", state)
    for arguments in ([state], []):
        with is_rejected():
            fabric.load(tmp_path / "a", *arguments)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("kind", ["names", "slices"])
def test_async_checkpoint_loads_like_any_other(kind: str, rank: int, tmp_path: Path) -> None:
    path = tmp_path / "last.ckpt"
    batches: Any = local_batches(rank, 2)
    model = Mixture(kind, (1, 2))
    trainer = make_trainer()
    trainer.fit(model, DataLoader(batches, None))
    trainer.strategy.checkpoint_io = AsyncCheckpointIO(trainer.strategy.checkpoint_io)
    trainer.save_checkpoint(path)
    trainer.strategy.checkpoint_io.teardown()
    dist.barrier()
    loaded = Mixture.load_from_checkpoint(path, layout=(1, 2))
    assert_same(loaded.state_dict(), model.state_dict())
    assert len(read_checkpoint(path)) == 1  # The file doesn't need any class of ours.


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=100)
@pytest.mark.skipif(
    not hasattr(AsyncCheckpointIO, "_ensure_setup"),
    reason="this Lightning version can't use AsyncCheckpointIO after its teardown",
)
def test_async_plugin_returns_every_forked_shard(tmp_path: Path) -> None:
    options: Any = {"accelerator": "cpu", "devices": 2, "barebones": True, "max_epochs": 1}
    strategy = RankLocalStrategy(start_method="fork", checkpoint_io=AsyncCheckpointIO())
    trainer = pl.Trainer(strategy=strategy, use_distributed_sampler=False, **options)
    trainer.fit(Spawned(JOBS["stages"]))
    trainer.save_checkpoint(tmp_path / "a")
    strategy.checkpoint_io.teardown()
    expected = Reference(JOBS["stages"], 2).fit()
    (saved,) = read_checkpoint(tmp_path / "a")
    assert_same(saved["state_dict"], expected.state(0) | expected.state(1))
