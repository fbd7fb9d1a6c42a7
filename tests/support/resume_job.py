"""A retriever that stops on one number of ranks and resumes on another, under each framework.

Under torchrun: ``python -m tests.support.resume_job RUNTIME FOLDER``.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import traceback
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import default_collate
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, global_batch_sampler
from collectives.nn import ClipLoss, global_mean

from .lightning_runners import make_runtime

EPOCHS = 3
QUERIES, DOCUMENTS = torch.randn(
    2, 100, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0)
)


class Job(NamedTuple):
    """By default, an epoch has batches of 30, 30, 30 and 10, and we stop in the second one."""

    num_samples: int = 100
    batch_size: int = 30
    stop: int = 6  # The number of optimizer steps before the stop.
    workers: int = 0
    accumulate: int = 1
    copies: int = 1  # The number of ranks that get the same samples.


class Towers(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.query = nn.Linear(4, 3, dtype=torch.float64)
        self.document = nn.Linear(4, 3, dtype=torch.float64)
        self.seen: list[list[int]] = []

    def forward(self, ids: Tensor, count: int) -> tuple[Tensor, Tensor]:
        self.seen.append(ids[:count].tolist())
        return self.query(QUERIES[ids])[:count], self.document(DOCUMENTS[ids])[:count]

    def optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)

    def weights(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.parameters()).detach()


def plain_loss(queries: Tensor, documents: Tensor) -> Tensor:
    targets = torch.arange(len(queries))
    return cross_entropy(queries @ documents.T, targets) + queries.square().sum(1).mean()


def our_loss(queries: Tensor, documents: Tensor, exchange: Exchange) -> Tensor:
    contrastive = ClipLoss(exchange, axis="data", symmetric=False)(queries, documents, 1.0)
    loss: Tensor = contrastive + global_mean(queries.square().sum(1), exchange, axis="data")
    return loss


def collate(ids: list[int]) -> tuple[Tensor, int]:
    return default_collate(ids or [0]), len(ids)


def make_exchange(job: Job, adapter: Adapter) -> Exchange:
    return Exchange(Mesh((-1, job.copies), axes=("data", "copies")), adapter)


def make_loader(job: Job, exchange: Exchange) -> Any:
    ids = range(job.num_samples)
    sampler = global_batch_sampler(
        ids, exchange, batch_size=job.batch_size, replicate="copies", allow_empty=True
    )
    # Python would preload a user's script. Otherwise, each worker spends seconds on its imports.
    multiprocessing.set_forkserver_preload([__name__])
    options = {"collate_fn": collate, "num_workers": job.workers}
    return StatefulDataLoader(ids, batch_sampler=sampler, **options)


def single_process(job: Job) -> Towers:
    """Train without stopping, in plain PyTorch. We only use the library for the order."""
    ring = Exchange(Ring, RawDDPAdapter(alone=True))
    ids = range(job.num_samples)
    sampler = global_batch_sampler(ids, ring, batch_size=job.num_samples, replicate=())
    towers = Towers()
    optimizer = towers.optimizer()
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        (order,) = sampler
        for step in torch.tensor(order).split(job.batch_size * job.accumulate):
            optimizer.zero_grad()
            for batch in step.split(job.batch_size):
                (plain_loss(*towers(batch, len(batch))) / job.accumulate).backward()
            optimizer.step()
    return towers


# ---- one run, which stops if there's no checkpoint and resumes otherwise -------------------------


class Retriever(LightningModule):
    def __init__(self, job: Job) -> None:
        super().__init__()
        self.job = job
        self.towers = Towers()
        self.exchange = make_exchange(job, LightningAdapter(self))

    def train_dataloader(self) -> Any:
        return make_loader(self.job, self.exchange)

    def training_step(self, batch: tuple[Tensor, int]) -> Tensor:
        queries, documents = self.towers(*batch)
        return our_loss(queries, documents, self.exchange)

    def configure_optimizers(self) -> Any:
        return self.towers.optimizer()


class PlainRetriever(LightningModule):
    """The same job with Lightning's sampler and gather."""

    def __init__(self, job: Job) -> None:
        super().__init__()
        self.job = job
        self.towers = Towers()

    def train_dataloader(self) -> Any:
        batch_size = self.job.batch_size // self.trainer.world_size
        ids = range(self.job.num_samples)
        return StatefulDataLoader(ids, batch_size=batch_size, shuffle=True, collate_fn=collate)

    def training_step(self, batch: tuple[Tensor, int]) -> Tensor:
        gathered: Any = self.all_gather(self.towers(*batch), sync_grads=True)
        return plain_loss(*(x.flatten(0, 1) for x in gathered))

    def configure_optimizers(self) -> Any:
        return self.towers.optimizer()


def under_trainer(job: Job, path: Path, module_type: Any = Retriever, **options: Any) -> Towers:
    module = module_type(job)
    saver = ModelCheckpoint(path.parent, path.stem, every_n_train_steps=job.stop)
    if not path.exists():
        options |= {"max_steps": job.stop, "callbacks": saver, "enable_checkpointing": True}
    trainer = make_runtime(
        "Trainer",
        max_epochs=EPOCHS,
        accumulate_grad_batches=job.accumulate,
        use_distributed_sampler=True,
        **options,
    )
    trainer.fit(module, ckpt_path=path if path.exists() else None)
    towers: Towers = module.towers
    return towers


def custom_loop(job: Job, exchange: Exchange, state: dict[str, Any], backward: Any) -> None:
    """Train until the stop or the end."""
    loader = state["loader"]
    optimizer = state["optimizer"]
    while state["epoch"] < EPOCHS:
        if isinstance(loader, StatefulDataLoader):  # Fabric's wrapper does this for us.
            loader.batch_sampler.set_epoch(state["epoch"])
        for batch in loader:
            queries, documents = state["model"](*batch)
            backward(exchange.join(our_loss(queries, documents, exchange) / job.accumulate))
            state["batches"] += 1
            if state["batches"] % job.accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
            if state["batches"] == job.stop * job.accumulate:
                return
        state["epoch"] += 1


def under_fabric(job: Job, path: Path) -> Towers:
    fabric = make_runtime("Fabric", precision="64-true")
    fabric.launch()
    torch.set_default_dtype(torch.float64)  # Fabric casts the outputs to the default dtype.
    exchange = make_exchange(job, FabricAdapter(fabric))
    towers = Towers()
    model, optimizer = fabric.setup(towers, towers.optimizer())
    loader = fabric.setup_dataloaders(make_loader(job, exchange))
    state = {"model": model, "optimizer": optimizer, "loader": loader, "epoch": 0, "batches": 0}
    is_resumed = path.exists()
    if is_resumed:
        fabric.load(path, state)
    custom_loop(job, exchange, state, fabric.backward)
    if not is_resumed:
        fabric.save(path, state)
    return towers


def under_ddp(job: Job, path: Path) -> Towers:
    exchange = make_exchange(job, RawDDPAdapter(device="cpu"))
    towers = Towers()
    objects = {
        "model": DistributedDataParallel(towers),
        "optimizer": towers.optimizer(),
        "loader": make_loader(job, exchange),
    }
    counts = {"epoch": 0, "batches": 0}
    is_resumed = path.exists()
    if is_resumed:
        states, counts = torch.load(path)
        for name, value in objects.items():
            value.load_state_dict(states[name])
    state = {**objects, **counts}
    custom_loop(job, exchange, state, Tensor.backward)
    if not is_resumed and exchange.rank == 0:
        states = {name: value.state_dict() for name, value in objects.items()}
        torch.save((states, {name: state[name] for name in counts}), path)
    return towers


RUNTIMES = {"Trainer": under_trainer, "Fabric": under_fabric, "DDP": under_ddp}


# ---- a Trainer in a single process ---------------------------------------------------------------


class SaveEverywhere(Callback):
    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def save(self, name: str, trainer: Trainer, *_: object) -> None:
        if trainer.current_epoch == 1:
            trainer.save_checkpoint(self.folder / f"{name}-{trainer.fit_loop.batch_idx}.ckpt")

    def setup(self, trainer: Trainer, *_: object, **__: object) -> None:
        hooks = "train_epoch_start before_backward train_batch_end validation_end train_epoch_end"
        for hook in hooks.split():
            setattr(self, f"on_{hook}", partial(self.save, hook))
        loop = trainer.fit_loop.epoch_loop
        end_batch = loop.on_advance_end

        def save_like_preemption(fetcher: Any) -> None:
            end_batch(fetcher)
            self.save("between_batches", trainer)

        loop.on_advance_end = save_like_preemption  # type: ignore[method-assign, assignment]


def make_trainer(**options: Any) -> Trainer:
    quiet = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    options |= dict.fromkeys(quiet, False)
    return Trainer(accelerator="cpu", num_sanity_val_steps=0, **options)


# ---- launching -----------------------------------------------------------------------------------


class Result(NamedTuple):
    weights: Tensor
    batches: list[list[int]]  # The global batches.


def run_rank(train: Callable[[Job, Path], Towers], job: Job, folder: Path) -> None:
    warnings.simplefilter("ignore")
    towers = train(job, folder / "stop.ckpt")
    torch.save((towers.weights(), towers.seen), folder / f"{dist.get_rank()}.pt")


def read_result(job: Job, size: int, folder: Path) -> Result:
    """Join the ranks' batches, and check that ranks agree on whatever they should."""
    weights, seen = zip(*(torch.load(folder / f"{rank}.pt") for rank in range(size)), strict=True)
    for rank in range(size):
        assert weights[rank].equal(weights[0])
        assert seen[rank] == seen[rank - rank % job.copies]
    steps = zip(*seen[:: job.copies], strict=True)
    return Result(weights[0], [[i for batch in step for i in batch] for step in steps])


def run(train: Callable[[Job, Path], Towers], job: Job, size: int, folder: Path) -> Result:
    fork_ranks(size, lambda _: run_rank(train, job, folder), folder)
    return read_result(job, size, folder)


def fork_ranks(size: int, program: Callable[[int], None], folder: Path) -> None:
    """Fork a job. Call this from a test's rank, since pytest's own process can't fork safely."""
    store = folder / "store"
    store.unlink(missing_ok=True)

    def main(rank: int) -> None:
        try:
            # PyTorch rebuilds its thread pool after a fork, and can abort if two threads do that.
            torch.set_num_threads(1)
            dist.init_process_group("gloo", f"file://{store}", world_size=size, rank=rank)
            program(rank)
            dist.barrier()
        except BaseException:  # noqa: BLE001 - The parent checks the exit code.
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    fork = multiprocessing.get_context("fork")
    ranks = [fork.Process(target=main, args=(rank,)) for rank in range(size)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()  # The marker `ranks` ends these processes at its timeout.
    assert [process.exitcode for process in ranks] == [0] * size


if __name__ == "__main__":
    with RawDDPAdapter(device="cpu"):
        run_rank(RUNTIMES[sys.argv[1]], Job(), Path(sys.argv[2]))
