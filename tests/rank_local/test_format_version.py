"""Checkpoints record their format version, and every reader rejects a newer one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from torch.utils.data import DataLoader

from adapters.lightning import RankLocalStrategy
from collectives import Adapter, read_checkpoint
from collectives.testing import simulate
from tests.support.checkpoint_models import Mixture, local_batches, marked_layer
from tests.support.rank_local_jobs import (
    JOBS,
    Reference,
    Spawned,
    assert_same,
    make_trainer,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


def test_version_is_recorded_without_adding_a_key(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> None:
        model, local_params = marked_layer(adapter)
        local_params.save(tmp_path / "a", {"model": model})

    simulate(2, program)
    saved = torch.load(tmp_path / "a", weights_only=True)
    assert list(saved) == ["model"]
    assert saved._metadata[""] == {"rank_local_format": 1, "shard_entries": []}
    assert saved["model"]._metadata[""]["rank_local_format"] == 1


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
