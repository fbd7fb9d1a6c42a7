"""Tests for the checkpoints of models whose ranks differ."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from fsspec.implementations.local import LocalFileSystem
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO, TorchCheckpointIO
from torch import Tensor, nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, rank_local, read_checkpoint
from collectives.errors import CheckpointError, PeerLost
from collectives.testing import simulate
from collectives.training import checkpoint as checkpoints
from tests.support import accelerator
from tests.support.parts import (
    CLIP,
    EXPERTS,
    JOBS,
    Module,
    Reference,
    assert_same,
    loader,
    make_trainer,
    own_warnings,
)
from tests.support.releases import needs_save_on_exception

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


@pytest.mark.slow
@pytest.mark.ranks(2, 3, timeout=100)
@pytest.mark.parametrize("weights_only", [False, True])
def test_model_checkpoint_whose_name_has_a_ranks_own_metric(
    weights_only: bool, rank: int, world_size: int, tmp_path: Path
) -> None:
    saver = ModelCheckpoint(
        tmp_path, "{epoch}-{own}", monitor="own", save_last="link", save_weights_only=weights_only
    )
    trainer = make_trainer(max_epochs=2, callbacks=saver, enable_checkpointing=True)
    trainer.fit(Module(EXPERTS), loader(rank), loader(rank))
    dist.barrier()
    assert names(tmp_path) == ["epoch=1-own=-1.0.ckpt", "last.ckpt"]
    assert names(tmp_path / "last.ckpt") == [f"rank{other}.ckpt" for other in range(world_size)]
    expected = Reference(EXPERTS, world_size).fit(2).state(rank)
    for path in ("best", "last"):
        module = Module(EXPERTS)
        trainer.test(module, loader(rank), ckpt_path=path)
        assert_same(module.state_dict(), expected)


@pytest.mark.ranks(3, timeout=100)
def test_one_process_reads_all_parts(rank: int, tmp_path: Path) -> None:
    for name, job in JOBS.items():
        trainer = make_trainer(precision_plugin=AsyncCheckpointIO())
        trainer.fit(Module(job), loader(rank))
        trainer.save_checkpoint(tmp_path / name)
        expected = Reference(job, 3).fit()
        for other, checkpoint in enumerate(read_checkpoint(tmp_path / name)):
            assert_same(checkpoint["state_dict"], expected.state(other))
            states = list(checkpoint["optimizer_states"][0]["state"].values())
            parameters = expected.models[other].parameters()
            assert_same(states, [expected.optimizer.state[x] for x in parameters])
            torch.load(tmp_path / name / f"rank{other}.ckpt", weights_only=True)


@pytest.mark.ranks(2, timeout=100)
def test_shared_weights_and_their_optimizer_state_are_saved_once(rank: int, tmp_path: Path) -> None:
    module = Module(EXPERTS, part=(rank, 2))
    module.trunk = nn.Sequential(nn.Linear(3, 20000), nn.Linear(20000, 3)).double()
    trainer = make_trainer()
    trainer.fit(module, loader(rank))
    trainer.save_checkpoint(tmp_path)
    first, second = (path.stat().st_size for path in sorted(tmp_path.iterdir()))
    with_moments = 3 * sum(x.nbytes for x in module.trunk.parameters())
    assert with_moments < first < 1.01 * with_moments
    assert second < first / 100


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=100)
def test_bad_checkpoints_raise_on_all_ranks(rank: int, tmp_path: Path) -> None:
    def save_on_two(adapter: Adapter) -> None:
        model, parts = marked_layer(Exchange(Ring, adapter), 1.0)
        parts.save(tmp_path / "two", {"model": model})

    trainer = make_trainer()
    trainer.fit(Module(EXPERTS), loader(rank))
    for name in ("good", "missing", "mixed", "interrupted"):
        trainer.save_checkpoint(tmp_path / name)
    if rank == 0:
        (tmp_path / "missing/rank1.ckpt").unlink()
        (tmp_path / "interrupted/rank0.ckpt").unlink()
        shutil.copy(tmp_path / "good/rank2.ckpt", tmp_path / "mixed")
        torch.save({"state_dict": dict(Reference(EXPERTS, 1).state(0))}, tmp_path / "one")
        simulate(2, save_on_two)
    dist.barrier()
    messages = {
        "missing": r"has no rank1\.ckpt, although 3 ranks saved it",
        "interrupted": r"has no rank0\.ckpt, so its save was interrupted",
        "mixed": r"rank2\.ckpt and rank0\.ckpt in .* are from different saves",
        "two": "saved by 2 ranks, but this run has 3 ranks",
        "one": "has 3 parts, but .* has 1, so it was saved by another number of ranks",
        "good/rank0.ckpt": "holds only one rank's part; pass its directory",
    }
    for name, message in messages.items():
        with pytest.raises(CheckpointError, match=message):
            make_trainer().fit(Module(EXPERTS), loader(rank), ckpt_path=tmp_path / name)
    for name in ("missing", "interrupted", "mixed", "good/rank0.ckpt"):
        with pytest.raises(CheckpointError, match=messages[name]):
            read_checkpoint(tmp_path / name)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_load_from_checkpoint_gives_a_replica_but_not_a_spread_model(
    rank: int, tmp_path: Path
) -> None:
    def load_first(job: Any) -> Module:
        trainer = make_trainer()
        trainer.fit(Module(job), loader(rank))
        trainer.save_checkpoint(tmp_path)
        return Module.load_from_checkpoint(tmp_path / "rank0.ckpt", job=job, part=(0, 2))

    replica = load_first(JOBS["gossip"])
    make_trainer().test(replica, loader(rank))
    assert_same(replica.state_dict(), Reference(JOBS["gossip"], 2).fit().state(0))
    first = load_first(EXPERTS)
    with pytest.raises(CheckpointError, match="part 0 of 2 of a model, but this rank needs part 1"):
        make_trainer().test(first, loader(rank))
    deliberate = Module(EXPERTS, part=(0, 2))
    deliberate.load_state_dict(dict(first.state_dict()))
    make_trainer().test(deliberate, loader(rank))

    with pytest.raises(CheckpointError, match=r"trunk.weight is stored only in rank0.ckpt"):
        Module.load_from_checkpoint(tmp_path / "rank1.ckpt", job=EXPERTS, part=(1, 2))
    second = Module(EXPERTS, part=(1, 2))
    second.load_state_dict(read_checkpoint(tmp_path)[1]["state_dict"])
    assert_same(second.state_dict(), Reference(EXPERTS, 2).fit().state(1))


class Failing(Module):
    """The last rank fails at the start of the second epoch."""

    def training_step(self, x: Tensor) -> Any:
        if self.current_epoch == 1 and self.global_rank == self.trainer.world_size - 1:
            raise ValueError("bad batch")
        return super().training_step(x)


def check_exception(rank: int, size: int, folder: Path, **options: Any) -> None:
    options |= {"max_epochs": 2, "gradient_clip_val": CLIP, "enable_checkpointing": True}
    for name in ("experts", "gossip"):
        job = JOBS[name]
        savers = [
            ModelCheckpoint(folder / name, "{own}", save_on_exception=True, every_n_epochs=5),
            OnExceptionCheckpoint(folder / name),
        ]
        trainer = make_trainer(callbacks=savers, **options)
        module = Failing(job)
        has_failed = rank == size - 1
        raises = pytest.raises(ValueError if has_failed else PeerLost, match="bad batch")
        with own_warnings() as messages, raises:
            trainer.fit(module, loader(rank), loader(rank))
        # A replica that needs no other rank for its step completes it.
        is_ahead = job.is_independent and not has_failed
        assert len(messages) == (2 if is_ahead and rank == 0 else 0)
        assert all("interrupted after 4 to 5 optimizer steps" in text for text in messages)
        expected = Reference(job, size, clip=CLIP).fit()
        for file in ("own=0.0.ckpt", "on_exception.ckpt"):
            saved = read_checkpoint(folder / name / file)[rank]
            assert saved["optimizer_states"][0]["state"][0]["step"] == 4 + is_ahead
            for key, parameter in expected.models[rank].named_parameters():
                assert_same(saved["state_dict"][key], module.get_parameter(key))
                if not is_ahead:
                    assert_same(saved["state_dict"][key], parameter)
        resumed = Module(job)
        trainer = make_trainer(max_steps=8, **options | {"enable_checkpointing": False})
        trainer.fit(resumed, loader(rank), ckpt_path=folder / name / "on_exception.ckpt")
        assert trainer.global_step == 8


@pytest.mark.slow
@pytest.mark.ranks(2, 3, timeout=120)
@needs_save_on_exception
def test_all_parts_are_saved_when_one_rank_raises(
    rank: int, world_size: int, tmp_path: Path
) -> None:
    check_exception(rank, world_size, tmp_path)


@accelerator.ranks(2)
@pytest.mark.filterwarnings("ignore::UserWarning")
@needs_save_on_exception
def test_all_parts_are_saved_when_one_accelerator_rank_raises(rank: int, tmp_path: Path) -> None:
    check_exception(rank, 2, tmp_path, accelerator="gpu")


def marked_layer(exchange: Exchange, value: float) -> tuple[nn.Linear, Any]:
    model = nn.Linear(1, 1)
    nn.init.constant_(model.weight, value)
    nn.init.constant_(model.bias, value + exchange.rank)
    return model, rank_local(model, exchange, "bias")


def saved_biases(path: Path | str) -> list[float]:
    return [checkpoint["model"]["bias"].item() for checkpoint in read_checkpoint(path)]


class Killed(BaseException):
    """Ends a save without any cleanup."""


@pytest.mark.parametrize("step", ["write", "commit", "rename", "clean_up"])
@pytest.mark.parametrize("victim", [0, 2])
def test_interrupted_saves_leave_a_usable_checkpoint(
    step: str, victim: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def save(adapter: Adapter, value: float) -> None:
        model, parts = marked_layer(Exchange(Ring, adapter), value)
        parts.save(tmp_path, {"model": model})

    def interrupt(step: str, value: float) -> None:
        original = getattr(checkpoints._Directory, step)

        def die(self: Any, *args: Any) -> None:
            if self._rank == victim:
                if step == "write":
                    (tmp_path / f"rank{victim}.ckpt.{self._stamp}").write_bytes(b"trunc")
                raise Killed
            original(self, *args)

        with monkeypatch.context() as patch:
            patch.setattr(checkpoints._Directory, step, die)
            with pytest.raises(Killed):
                simulate(3, save, value)

    simulate(3, save, 10.0)
    interrupt(step, 20.0)
    survivor = saved_biases(tmp_path)
    assert survivor in ([10, 11, 12], [20, 21, 22])
    assert survivor[0] == 10 or step != "write"
    interrupt("write", 30.0)  # This must not overwrite a file that still has its temporary name.
    assert saved_biases(tmp_path) == survivor
    simulate(2, save, 40.0)
    assert saved_biases(tmp_path) == [40, 41]
    assert names(tmp_path) == ["rank0.ckpt", "rank1.ckpt"]


@pytest.mark.parametrize("previous", [None, b"an ordinary checkpoint"])
def test_interrupted_first_save_does_not_take_the_name(
    previous: bytes | None, tmp_path: Path
) -> None:
    def save(adapter: Adapter, extra: object) -> None:
        model, parts = marked_layer(Exchange(Ring, adapter), 1.0)
        parts.save(path, {"model": model, "extra": extra})

    path = tmp_path / "last.ckpt"
    if previous is not None:
        path.write_bytes(previous)
    with pytest.raises(Exception, match="pickle"):
        simulate(2, save, (x for x in range(1)))
    assert (path.read_bytes() if path.exists() else None) == previous
    assert len(names(tmp_path)) == (previous is not None)
    simulate(2, save, None)
    assert names(tmp_path) == ["last.ckpt"]


def test_single_file_that_was_saved_onto_a_directory_is_not_overlooked(tmp_path: Path) -> None:
    def save(adapter: Adapter) -> None:
        model, parts = marked_layer(Exchange(Ring, adapter), 1.0)
        parts.save(tmp_path, {"model": model})

    simulate(2, save)
    try:
        TorchCheckpointIO().save_checkpoint({}, tmp_path)
    except IsADirectoryError:  # This release of fsspec raises, so leave what the others do.
        (tmp_path / "tmpab12cd34").touch()
    with pytest.raises(CheckpointError, match="a single process has since saved"):
        read_checkpoint(tmp_path)
    simulate(2, save)
    assert saved_biases(tmp_path) == [1, 2]


def test_part_that_is_now_shared_is_refused(tmp_path: Path) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        model, parts = marked_layer(exchange, 1.0)
        parts.save(tmp_path, {"model": model})
        other = nn.Linear(1, 1)
        rank_local(other, exchange, "weight").load(tmp_path, {"model": other})

    with pytest.raises(CheckpointError, match="has a different bias for each rank"):
        simulate(2, program)


@pytest.mark.ranks(2)
def test_full_disk_on_one_rank_raises_on_all_and_keeps_the_previous_save(
    rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError("no space left")

    model, parts = marked_layer(Exchange(Ring, RawDDPAdapter()), 1.0)
    parts.save(tmp_path, {"model": model})
    nn.init.zeros_(model.bias)
    if rank == 1:
        monkeypatch.setattr(torch, "save", fail)
    with pytest.raises(OSError if rank else CheckpointError, match="no space left"):
        parts.save(tmp_path, {"model": model})
    parts.load(tmp_path, {"model": model})
    assert model.bias.item() == 1 + rank


def test_directory_replaces_a_file_and_may_be_a_url(tmp_path: Path) -> None:
    def save(adapter: Adapter, path: str) -> None:
        model, parts = marked_layer(Exchange(Ring, adapter), 1.0)
        parts.save(path, {"model": model, "step": 3})
        assert parts.load(path, {"model": model}) == {"step": 3}

    (tmp_path / "last.ckpt").write_bytes(b"an ordinary checkpoint")
    for path in (str(tmp_path / "last.ckpt"), f"memory://{tmp_path.name}/last.ckpt"):
        simulate(2, save, path)
        assert saved_biases(path) == [1, 2]
    assert names(tmp_path) == ["last.ckpt"]


@pytest.mark.ranks(2)
def test_hosts_without_a_shared_file_system_warn(
    rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / str(rank)).mkdir()
    monkeypatch.chdir(tmp_path / str(rank))
    model, parts = marked_layer(Exchange(Ring, RawDDPAdapter()), 1.0)
    with own_warnings() as messages:
        parts.save("last.ckpt", {"model": model})
    assert len(messages) == (rank == 0)
    assert all("does not see the files of rank 1" in message for message in messages)
    with pytest.raises(CheckpointError, match=r"has no rank0\.ckpt"):
        parts.load("last.ckpt", {"model": model})
    LocalFileSystem().copy(f"../{1 - rank}/last.ckpt/rank{1 - rank}.ckpt", "last.ckpt/")
    dist.barrier()
    parts.load("last.ckpt", {"model": model})
