"""Tests that inspect or patch private modules of ``rank_local``."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from functools import partial
from itertools import combinations, product
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import strategies
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from torch import nn
from torch.utils.data import DataLoader

from adapters._lightning.trainer_state import is_plain_ddp
from adapters.fabric import FabricAdapter
from collectives import Adapter, Exchange, Ring, rank_local, read_checkpoint
from collectives._rank_local import (
    checkpoint_file,
    file_io,
    grad_hooks,
    resharding,
    state_dict_hooks,
)
from collectives._rank_local import checkpoint_file as checkpoints
from collectives._training.initial_values import buffer_checksums
from collectives.errors import CheckpointError, ExchangeMismatch
from collectives.testing import simulate
from tests.support.checkpoint_models import Mixture, local_batches, marked_layer
from tests.support.rank_local_jobs import (
    CLIP,
    EXPERTS,
    Buffered,
    Module,
    adam,
    assert_same,
    loader,
    make_fabric,
    make_trainer,
    random,
)


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


OPTIMIZERS: dict[str, Any] = {
    "SparseAdam": torch.optim.SparseAdam,
    "Adagrad": torch.optim.Adagrad,
    "SGD": partial(torch.optim.SGD, lr=0.1),
}


@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.sample("-1-SparseAdam")
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("dim", [0, -1])
@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
def test_embedding_table_resumes_on_other_ranks(
    name: str, dim: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """pytorch/torchrec#2534. On 5 ranks, some slices of the 4 columns are empty."""
    monkeypatch.setattr(checkpoints, "_CHUNK_BYTES", 16)
    table = random(0, 7, 4)

    def step(layer: nn.Embedding, optimizer: Any) -> None:
        layer.weight.grad = layer.weight.detach().sin()
        if name == "SparseAdam":
            layer.weight.grad = layer.weight.grad.to_sparse(1)
        optimizer.step()

    def program(adapter: Any) -> None:
        own = table.tensor_split(adapter.size, dim)[adapter.rank].clone()
        layer = nn.Embedding.from_pretrained(own, freeze=False)
        exchange = Exchange(Ring, adapter)
        local_params = rank_local(layer, exchange, "weight", samples="split", dims={"weight": dim})
        state = {"table": layer, "optimizer": OPTIMIZERS[name](layer.parameters())}
        if adapter.size > 2:
            local_params.load(tmp_path / "last.ckpt", state)
        step(*state.values())
        local_params.save(tmp_path / "last.ckpt", state)

    expected = nn.Embedding.from_pretrained(table.clone(), freeze=False)
    optimizer = OPTIMIZERS[name](expected.parameters())
    for size in (2, 3, 5, 4):
        simulate(size, program)
        step(expected, optimizer)
    assert_same(torch.load(tmp_path / "last.ckpt")["table"], expected.state_dict())


@pytest.mark.filterwarnings("ignore:::lightning")
def test_order_is_right_or_unknown_wherever_three_shards_hold_four_layers() -> None:
    """A layer may be on some of the shards, as a tied embedding is in a pipeline."""
    names = ["a.weight", "b.weight", "c.weight", "d.weight"]
    holders = [set(shards) for count in (1, 2, 3) for shards in combinations(range(3), count)]
    for layout in product(holders, repeat=len(names)):
        placed = list(zip(names, layout, strict=True))
        orders = [[name for name, shards in placed if shard in shards] for shard in range(3)]
        merged = resharding._merge_orders(orders)
        assert merged == names or merged[-1] == resharding._UNORDERED, orders


@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.parametrize("form", [Path, str, Path.as_uri])
def test_an_interrupted_save_leaves_the_previous_file_on_windows(
    form: Callable[[Path], Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stand-in has only the rename of Windows, after whose refusal ``shutil.move`` copies."""

    def rename(source: str, target: str) -> None:
        if Path(target).exists():
            raise FileExistsError(target)
        real_rename(source, target)

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    def copy_half(_source: str, target: str, **_: object) -> None:
        Path(target).write_bytes(b"half of a checkpoint")
        interrupt()

    real_rename = os.rename
    monkeypatch.setattr(os, "rename", rename)
    monkeypatch.setattr(shutil, "copyfile", copy_half)
    path = tmp_path / "last.ckpt"
    file_io.write_file({"step": 1}, form(path))
    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", interrupt)
        with pytest.raises(KeyboardInterrupt):
            file_io.write_file({"step": 2}, form(path))
    assert torch.load(path) == {"step": 1}
    file_io.write_file({"step": 3}, form(path))
    assert torch.load(path) == {"step": 3}
    assert names(tmp_path) == ["last.ckpt"]


CLIPPING = r"differ across ranks \(trunk\..*PyTorch's clip_grad_norm_"


# ---- clipping ------------------------------------------------------------------------------------


class Clipping(Module):
    first_clipped_step = 0

    def on_before_optimizer_step(self, _optimizer: object) -> None:
        if self.global_step >= self.first_clipped_step:
            nn.utils.clip_grad_norm_(self.parameters(), CLIP)


@pytest.mark.filterwarnings("ignore:::lightning", "ignore:::lightning_fabric")
@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_late_drift_raises_after_the_checkpoint_is_written(rank: int, tmp_path: Path) -> None:
    def fit(message: str, **options: Any) -> int:
        module = Clipping(EXPERTS)
        module.first_clipped_step = 12
        trainer = make_trainer(max_epochs=5, **options)
        with pytest.raises(ExchangeMismatch, match=message):
            trainer.fit(module, loader(rank))
        return int(trainer.global_step)

    saver = ModelCheckpoint(tmp_path, "{step}")
    assert fit(r"step=16\.ckpt was saved", callbacks=[saver], enable_checkpointing=True) == 16
    assert read_checkpoint(tmp_path / "step=16.ckpt")[rank]["global_step"] == 16
    assert fit(CLIPPING) == 20
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(grad_hooks, "_DRIFT_CHECK_INTERVAL", 15)
        assert fit(CLIPPING) == 14


is_rejected = partial(
    pytest.raises, CheckpointError, match="is in format 2, but .* up to format 1. Upgrade"
)


def write_next_format(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint_file, "FORMAT_VERSION", 2)
    monkeypatch.setattr(state_dict_hooks, "FORMAT_VERSION", 2)


@pytest.mark.filterwarnings("ignore:::lightning")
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


@pytest.mark.filterwarnings("ignore:::lightning")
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


@pytest.mark.filterwarnings("ignore:::lightning")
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


@pytest.mark.filterwarnings("ignore:::lightning")
def test_unusual_buffers_do_not_stop_the_comparison() -> None:
    conjugate = torch.tensor([1j, 2j]).conj()
    readable = {
        "conjugate": conjugate,
        "negated": conjugate.imag,
        "empty": torch.ones(0, 3).double(),
        "expanded": torch.ones(1).half().expand(2, 3),
        "float8": torch.ones(3).to(torch.float8_e4m3fn),
    }
    module = Buffered(
        sparse=torch.eye(2).to_sparse(),
        meta=torch.ones(2, device="meta"),
        lazy=nn.UninitializedBuffer(),
        **readable,
    )
    assert buffer_checksums(module).keys() == readable.keys()


@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.parametrize("dtype", [torch.bool, torch.bfloat16, torch.float64])
def test_large_masks_differ_by_their_order_or_by_one_cell(dtype: torch.dtype) -> None:
    coast = torch.ones(512, 512).tril().to(dtype)
    island = coast.clone()
    island[0, 2] = 1
    moved = coast.clone()
    moved[0, 3] = 1
    sums = buffer_checksums(Buffered(a=coast, b=coast.T, c=island, d=coast.T.contiguous(), e=moved))
    assert len(set(sums.values())) == 4
    assert sums["b"] == sums["d"]


@pytest.mark.filterwarnings("ignore:::lightning", "ignore:::pytorch_lightning")
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["FSDPStrategy", "DeepSpeedStrategy", "XLAStrategy"])
def test_strategies_that_need_other_hardware_are_not_mistaken_for_ddp(kind: str) -> None:
    assert not is_plain_ddp(object.__new__(getattr(strategies, kind)))
