"""Writes a set of stored files: ``python -m tests.stored.write tests/stored/files_N``.

Use the oldest supported Python, PyTorch and Lightning, so that every supported version can read the
files. Never rewrite or edit a released set, because it stands for files that users have.

- ``files_1`` was written by commit 97cab684, with this script and ``models.py`` copied into its
  checkout. The exception is ``early_read_with_check.pt``, which is 22354adb's ``early_read.pt``.
- ``files_2`` is the first set whose pickles use ``restore_pickled``.
- ``files_3`` stores a topology's attributes by name, and adds ``global_batch_sampler``.
- ``files_4`` adds a checkpoint with mixed steps, a converted ``nn.TransformerEncoder`` and
  ``check_samples``.
- ``files_5`` adds ``SeededDataset``, an order from the user's own sampler and a stream's rank.
- ``files_6`` adds a stream's number of ranks.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from torch.multiprocessing.spawn import start_processes

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring
from collectives.parallel import domain_parallel
from tests.stored.models import (
    CHECKPOINT_KINDS,
    PICKLE_KINDS,
    RUNTIMES,
    TOPOLOGIES,
    LightningNet,
    Run,
    WithHyperparameters,
    WithSampler,
    WithSeededData,
    make_encoder,
    make_replica,
    make_stream_loader,
)


def write_before_launch(directory: Path) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(device="cpu"), name="argument", verify=False)
    trainer = pl.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False)
    trainer.strategy.connect(WithHyperparameters(TOPOLOGIES, exchange))
    trainer.save_checkpoint(directory / "hyperparameters.ckpt")

    model = LightningNet("plain")
    # The model records where its rank was read, so keep this file's path out of that record.
    eval(compile("model.exchange.rank", "train.py", "eval"), {"model": model})
    torch.save(model, directory / "early_read.pt")


def write_sampler(directory: Path, name: str, model: WithSampler) -> None:
    torch.save(model, directory / f"{name}.pt")
    trainer = pl.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False, max_steps=1)
    trainer.fit(model)
    trainer.save_checkpoint(directory / f"{name}.ckpt")


def write_loader(directory: Path) -> None:
    loader = WithSeededData(Mesh((-1,))).train_dataloader()
    next(iter(loader))
    torch.save(loader.state_dict(), directory / "loader.pt")


def write_stream(rank: int, directory: Path) -> None:
    loader = make_stream_loader()
    for count in loader:
        if count == 1:
            torch.save(loader.state_dict(), directory / f"stream_{rank}.pt")


def write_encoder(directory: Path) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(device="cpu"))
    exchange.check_samples = False
    encoder = domain_parallel(make_encoder(), exchange, dims={1: "ring"})
    torch.save((encoder, exchange), directory / "encoder.pt")


def write_mixed_steps(rank: int, directory: Path) -> None:
    """Save while handling an exception, after rank 0 took one step and rank 1 took two."""
    state = make_replica()
    for _ in range(1 + rank):
        state["model"]["weight"].grad = torch.ones(())
        state["optimizer"].step()
    try:
        int("a bad batch")
    except ValueError:
        state["model"].rank_local_parameters.save(directory / "mixed_steps.ckpt", state)


def write_on_rank(rank: int, directory: Path, store: str) -> None:
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    for runtime in RUNTIMES:
        for kind in CHECKPOINT_KINDS:
            run = Run(runtime, kind)
            run.fit()
            run.save(directory / f"{runtime}_{kind}.ckpt")
            if runtime == "raw" and kind == "slices":
                torch.save(run.model.state_dict(), directory / f"state_dict_{rank}.pt")
        for kind in PICKLE_KINDS:
            run = Run(runtime, kind)
            is_saved = rank == 0 or kind == "slices"
            if is_saved:
                torch.save(run.model, directory / f"{runtime}_{kind}_before_{rank}.pt")
            run.fit()
            if is_saved:
                torch.save(run.model, directory / f"{runtime}_{kind}_after_{rank}.pt")

    write_mixed_steps(rank, directory)
    write_stream(rank, directory)

    # A pickle can't contain a process group, so it has a placeholder instead.
    groups = {"default": dist.group.WORLD, "other": dist.new_group([0, 1])}
    exchanges = {name: Exchange(Ring, RawDDPAdapter(group)) for name, group in groups.items()}
    exchanges["alone"] = Exchange(Ring, RawDDPAdapter(alone=True))
    exchanges["closed"] = Exchange(Ring, RawDDPAdapter())
    exchanges["closed"].close()
    if rank == 0:
        torch.save(exchanges, directory / "exchanges.pt")
    dist.barrier()


def write(directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    write_before_launch(directory)
    write_sampler(directory, "sampler", WithSampler(Mesh((-1,))))
    write_sampler(directory, "seeded", WithSeededData(Mesh((-1,))))
    write_loader(directory)
    write_encoder(directory)
    with tempfile.TemporaryDirectory() as temporary:
        start_processes(write_on_rank, (directory, f"{temporary}/store"), nprocs=2)


if __name__ == "__main__":
    write(Path(sys.argv[1]))
