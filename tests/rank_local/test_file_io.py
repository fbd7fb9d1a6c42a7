"""Saving works on unusual file systems, and a failed save never destroys the only good copy."""

from __future__ import annotations

import errno
import os
import shutil
import stat
from pathlib import Path
from typing import Any

import fsspec
import pytest
import torch
from fsspec.implementations.local import LocalFileOpener
from fsspec.implementations.memory import MemoryFileSystem
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.serialization import config

from collectives import Adapter, Exchange, Ring, rank_local, read_checkpoint
from collectives.errors import CheckpointError
from collectives.testing import simulate
from tests.support.rank_local_jobs import EXPERTS, Module, loader, make_trainer
from tests.support.systems import needs_linux

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


def save(path: Path | str, step: int, key: str = "step") -> None:
    def program(adapter: Adapter) -> None:
        model = nn.Linear(100, 100, bias=False)
        exchange = Exchange(Ring, adapter)
        local_params = rank_local(model, exchange, "weight", samples="own")
        local_params.save(path, {"model": model, key: step + exchange.rank})

    simulate(2, program)


def steps(path: Path | str, key: str = "step") -> list[int]:
    return [checkpoint[key] for checkpoint in read_checkpoint(path)]


def fail_with(code: int) -> Any:
    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    return fail


def test_url_may_contain_brackets(tmp_path: Path) -> None:
    directory = f"memory://{tmp_path.name}/sizes=[8,8]"
    for step in (0, 10):
        save(f"{directory}/last.ckpt", step)
    assert steps(f"{directory}/last.ckpt") == [10, 11]
    assert len(fsspec.filesystem("memory").ls(directory)) == 1


def test_default_of_mmap_is_ignored(tmp_path: Path) -> None:
    config.load.mmap = True
    try:
        save(tmp_path / "a", 0)
        assert steps(tmp_path / "a") == [0, 1]
    finally:
        config.load.mmap = False


@pytest.mark.parametrize("code", [errno.ENOSYS, errno.ENOTSUP, errno.EPERM])
def test_mount_without_rename(code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "replace", fail_with(code))
    for step in (0, 10):
        save(tmp_path / "a", step)
    assert steps(tmp_path / "a") == [10, 11]
    assert list(tmp_path.iterdir()) == [tmp_path / "a"]


def test_url_without_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemoryFileSystem, "cp_file", fsspec.AbstractFileSystem.cp_file)
    save(f"memory://{tmp_path.name}/a", 0)
    assert steps(f"memory://{tmp_path.name}/a") == [0, 1]


def test_failed_copy_keeps_a_good_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "a"
    monkeypatch.setattr(os, "replace", fail_with(errno.ENOSYS))
    save(path, 0)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "copyfileobj", fail_with(errno.ENOSPC))
        with pytest.raises(CheckpointError, match=r"No space.*copy it from") as caught:
            save(path, 10)
    (kept,) = set(tmp_path.iterdir()) - {path}
    assert kept.name in str(caught.value)
    with monkeypatch.context() as patch:
        patch.setattr(LocalFileOpener, "write", fail_with(errno.ENOSPC))
        with pytest.raises((OSError, CheckpointError), match="No space"):
            save(path, 20)
    assert steps(kept) == [10, 11]
    save(path, 30)
    assert steps(path) == [30, 31]
    assert list(tmp_path.iterdir()) == [path]


def test_failed_rename_keeps_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save(tmp_path / "a", 0)
    monkeypatch.setattr(os, "replace", fail_with(errno.EIO))
    with pytest.raises(CheckpointError, match="could not replace"):
        save(tmp_path / "a", 10)
    assert steps(tmp_path / "a") == [0, 1]


@pytest.mark.parametrize("room", [0, 5000, 60000])
def test_full_disk_is_named(room: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(file: Any, data: Any) -> Any:
        if file.f.tell() + len(data) > room:
            fail_with(errno.ENOSPC)()
        return file.f.write(data)

    path = tmp_path / "last.ckpt"
    save(path, 0)
    monkeypatch.setattr(LocalFileOpener, "write", write)
    with pytest.raises((OSError, CheckpointError), match=r"No space left on device: .*last\.ckpt"):
        save(path, 10)
    assert steps(path) == [0, 1]
    assert list(tmp_path.iterdir()) == [path]


def test_reserved_key_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match=r"last\.ckpt, because the key 'by_rank' is reserved"):
        save(tmp_path / "last.ckpt", 0, "by_rank")
    assert list(tmp_path.iterdir()) == []
    save(tmp_path / "last.ckpt", 0, "per_rank")
    assert steps(tmp_path / "last.ckpt", "per_rank") == [0, 1]


@needs_linux("file modes and symlinks")
def test_mode_and_link_are_kept_like_in_torch_save(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    writers: dict[str, Any] = {"plain": lambda path, x: torch.save(x, path), "ours": save}
    for name, write in writers.items():
        link = tmp_path / name
        link.symlink_to(f"disk/{name}")
        write(link, 0)
        link.chmod(0o600)
        write(link, 10)
        assert link.is_symlink()
        assert stat.S_IMODE(link.stat().st_mode) == 0o600
    assert steps(tmp_path / "disk/ours") == [10, 11]


@needs_linux("symlinks")
@pytest.mark.slow
@pytest.mark.ranks(1, timeout=100)
def test_last_checkpoint_does_not_overwrite_the_best_through_a_link(tmp_path: Path) -> None:
    """``ModelCheckpoint(save_last="link")`` leaves this kind of link."""
    torch.save({"global_step": -1}, tmp_path / "best.ckpt")
    (tmp_path / "last.ckpt").symlink_to("best.ckpt")
    saver = ModelCheckpoint(tmp_path, save_last=True, save_top_k=0, enable_version_counter=False)
    trainer = make_trainer(callbacks=saver, enable_checkpointing=True)
    trainer.fit(Module(EXPERTS), loader(0))
    assert steps(tmp_path / "best.ckpt", "global_step") == [-1]
    assert steps(tmp_path / "last.ckpt", "global_step") == [trainer.global_step]

    (tmp_path / "last.ckpt").unlink()
    (tmp_path / "last.ckpt").symlink_to("best.ckpt")
    trainer = make_trainer()
    trainer.fit(Module(EXPERTS), loader(0))
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    assert steps(tmp_path / "best.ckpt", "global_step") == [-1]
