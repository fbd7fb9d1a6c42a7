"""State other than weights returns to its rank, and is never trusted more than its file."""

from __future__ import annotations

import os
from fractions import Fraction
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

import fsspec
import lightning.pytorch as pl
import numpy as np
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import TorchCheckpointIO
from torch import Tensor, nn

from collectives import Adapter, Exchange, Ring, rank_local, read_checkpoint
from collectives.errors import CheckpointError, PeerLost
from collectives.testing import simulate
from tests.support.rank_local_jobs import (
    EXPERTS,
    Module,
    adam,
    assert_same,
    linear,
    loader,
    make_fabric,
    make_trainer,
)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


class Reader(TorchCheckpointIO):
    """Only trusts the files whose path starts with ``trusted``, but not ``except_for``."""

    def __init__(self, trusted: str | tuple[str, ...], except_for: str = "?") -> None:
        self.trusted = trusted
        self.except_for = except_for

    def load_checkpoint(self, path: Any, *_: object, **_options: object) -> Any:
        path = str(path)
        is_trusted = path.startswith(self.trusted) and not path.startswith(self.except_for)
        with fsspec.open(path) as file:
            return torch.load(file, weights_only=not is_trusted)


class Stateful(Module):
    def __init__(self, own: object = None) -> None:
        super().__init__(EXPERTS)
        self.own = own

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["own"] = self.own

    def on_load_checkpoint(self, checkpoint: Any) -> None:
        self.own = checkpoint["own"]


def fit_and_save(module: pl.LightningModule, rank: int, path: Path) -> None:
    trainer = make_trainer()
    trainer.fit(module, loader(rank))
    trainer.save_checkpoint(path)


def resume(path: Path | str, rank: int, plugin: Any = None) -> object:
    module = Stateful()
    trainer = make_trainer(max_epochs=2)
    trainer.strategy.checkpoint_io = plugin or TorchCheckpointIO()
    trainer.fit(module, loader(rank), ckpt_path=path)
    return module.own


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_numpy_rng_state_resumes_wherever_the_file_is_trusted(rank: int, tmp_path: Path) -> None:
    path = tmp_path / "last.ckpt"
    state = np.random.RandomState(rank).get_state()
    fit_and_save(Stateful(state), rank, path)
    np.testing.assert_equal(resume(path, rank, Reader("")), state)
    fsspec.filesystem("memory").pipe_file("/last.ckpt", path.read_bytes())
    np.testing.assert_equal(resume("memory://last.ckpt", rank, Reader("")), state)
    try:
        TorchCheckpointIO().load_checkpoint(path)
    except UnpicklingError:  # Whether Lightning trusts files depends on its version.
        with pytest.raises((UnpicklingError, CheckpointError), match="Weights only load failed"):
            resume(path, rank)
    else:
        np.testing.assert_equal(resume(path, rank), state)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_untrusted_file_cannot_hide_an_object_in_a_ranks_state(rank: int, tmp_path: Path) -> None:
    path = tmp_path / "last.ckpt"
    fit_and_save(Stateful(Fraction(1, 3) if rank else 0), rank, path)
    assert torch.load(path, weights_only=True)["own"] == 0
    fsspec.filesystem("memory").pipe_file("/last.ckpt", path.read_bytes())
    for source, plugin in [
        (str(path), Reader(())),
        (str(path), Reader("", except_for=str(tmp_path))),
        ("memory://last.ckpt", Reader("/")),
    ]:
        with pytest.raises((UnpicklingError, CheckpointError), match="Weights only load failed"):
            resume(source, rank, plugin)
    dist.barrier()
    assert not list(tmp_path.glob(".*"))


class WithExtraState(nn.Linear):
    def __init__(self, extra: object = None) -> None:
        super().__init__(1, 1)
        self.extra = extra

    def get_extra_state(self) -> object:
        return self.extra

    def set_extra_state(self, state: object) -> None:
        self.extra = state


@pytest.mark.parametrize("has_same_name", [False, True])
def test_extra_state_may_be_a_numpy_array(has_same_name: bool, tmp_path: Path) -> None:
    def program(adapter: Adapter) -> Any:
        exchange = Exchange(Ring, adapter)
        layer = WithExtraState(np.arange(exchange.rank + 1))
        model = nn.ModuleDict({"0" if has_same_name else str(exchange.rank): layer})
        local_params = rank_local(model, exchange, "*", samples="own")
        local_params.save(tmp_path / "a", {"model": model})
        layer.extra = None
        with pytest.raises((UnpicklingError, CheckpointError), match="Weights only load failed"):
            local_params.load(tmp_path / "a", {"model": model})
        local_params.load(tmp_path / "a", {"model": model}, weights_only=False)
        return layer.extra

    expected = [np.arange(rank + 1) for rank in range(3)]
    np.testing.assert_equal(simulate(3, program), expected)
    if has_same_name:
        shards = read_checkpoint(tmp_path / "a", weights_only=False)
        np.testing.assert_equal([x["model"]["0._extra_state"] for x in shards], expected)
    else:
        plain = nn.ModuleDict({str(rank): WithExtraState() for rank in range(3)})
        plain.load_state_dict(torch.load(tmp_path / "a", weights_only=False)["model"])
        np.testing.assert_equal([layer.extra for layer in plain.values()], expected)


class MakesDirectory:
    """Leaves a trace when it's unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return Path.mkdir, (self.path,)


def test_saving_does_not_unpickle_a_peers_objects(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        extra = MakesDirectory(tmp_path / "trace") if exchange.rank else None
        model = nn.Sequential(WithExtraState(extra))
        local_params = rank_local(model, exchange, "0", samples="own")
        local_params.save(tmp_path / "a", {"model": model, "other": extra})

    simulate(2, program)
    with pytest.raises(UnpicklingError):
        read_checkpoint(tmp_path / "a")
    assert not (tmp_path / "trace").exists()
    torch.load(tmp_path / "a", weights_only=False)
    assert (tmp_path / "trace").exists()


# ---- models that don't use rank_local ------------------------------------------------------------


class Bank(pl.LightningModule):
    def __init__(self, bank: object = None) -> None:
        super().__init__()
        self.net = nn.Sequential(linear(0), nn.BatchNorm1d(3).double())
        self.bank = bank

    def training_step(self, x: Tensor) -> Any:
        return self.net(x).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return adam(self.parameters())

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["bank"] = self.bank

    def on_load_checkpoint(self, checkpoint: Any) -> None:
        self.bank = checkpoint["bank"]


@pytest.mark.slow
@pytest.mark.ranks(2, 3, timeout=100)
def test_trainer_restores_each_ranks_bank(rank: int, tmp_path: Path) -> None:
    fit_and_save(Bank(torch.tensor(rank)), rank, tmp_path / "a")
    resumed = Bank()
    make_trainer(max_epochs=2).fit(resumed, loader(rank), ckpt_path=tmp_path / "a")
    assert resumed.bank == rank
    uninterrupted = Bank()
    make_trainer(max_epochs=2).fit(uninterrupted, loader(rank))
    assert_same(list(resumed.parameters()), list(uninterrupted.parameters()))
    assert list(torch.load(tmp_path / "a")["by_rank"][1][1]) == ["bank"]
    assert Bank.load_from_checkpoint(tmp_path / "a").bank == 0

    fit_and_save(Bank(7), rank, tmp_path / "same")
    assert "by_rank" not in torch.load(tmp_path / "same")


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_all_ranks_resume_with_the_path_that_rank_0_wrote(rank: int, tmp_path: Path) -> None:
    savers = [ModelCheckpoint(tmp_path, filename=f"rank{rank}") for _ in range(2)]
    make_trainer(callbacks=savers[0], enable_checkpointing=True).fit(Bank(), loader(rank))
    trainer = make_trainer(callbacks=savers[1], enable_checkpointing=True)
    trainer.fit(Bank(), loader(rank), ckpt_path=tmp_path / "rank0.ckpt")
    assert savers[1].best_model_path == str(tmp_path / "rank0.ckpt")


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_fabric_restores_each_ranks_bank(rank: int, tmp_path: Path) -> None:
    fabric = make_fabric()
    fabric.launch()
    model = fabric.setup(linear(0))
    fabric.save(tmp_path / "a", {"model": model, "bank": rank})
    assert fabric.load(tmp_path / "a", {"model": model}) == {"bank": rank}
    assert fabric.load(tmp_path / "a")["bank"] == rank
    assert_same(torch.load(tmp_path / "a")["model"], linear(0).state_dict())
    torch.save({"by_rank": [5, 6]}, tmp_path / f"plain{rank}")
    assert fabric.load(tmp_path / f"plain{rank}") == {"by_rank": [5, 6]}
    torch.save(linear(0).state_dict(), tmp_path / f"plain{rank}")
    assert fabric.load(tmp_path / f"plain{rank}")._metadata == {"": {"version": 1}}
    fabric.save(tmp_path / "flat", linear(rank).state_dict())
    assert_same(dict(torch.load(tmp_path / "flat")), dict(linear(0).state_dict()))
    torch.save([1], tmp_path / f"plain{rank}")
    assert fabric.load(tmp_path / f"plain{rank}") == [1]


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_fabric_restores_an_optimizer_outside_ddp(rank: int, tmp_path: Path) -> None:
    fabric = make_fabric()
    fabric.launch()
    head = linear(rank)
    optimizer = torch.optim.SGD(head.parameters(), lr=0.1, momentum=0.9)
    (head.bias.sum() * (10 + rank)).backward()
    optimizer.step()
    state = {"model": fabric.setup(linear(0)), "head": head, "optimizer": optimizer}
    fabric.save(tmp_path / "a", state)
    optimizer.state.clear()
    fabric.load(tmp_path / "a", state)
    assert optimizer.state[head.bias]["momentum_buffer"][0] == 10 + rank


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_rank_0_still_saves_after_losing_a_rank(rank: int, tmp_path: Path) -> None:
    trainer = make_trainer()
    trainer.fit(Bank(rank), loader(rank))
    trainer.save_checkpoint(tmp_path / "first")
    if rank == 1:
        os._exit(0)
    try:
        dist.barrier()
    except RuntimeError:
        with pytest.raises(PeerLost):
            trainer.save_checkpoint(tmp_path / "last")
    assert torch.load(tmp_path / "last")["bank"] == 0
