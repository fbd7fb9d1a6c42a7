"""Tests for ``even_steps`` over torchdata's ``StatefulDataLoader``."""

from __future__ import annotations

import copy
import itertools
import multiprocessing
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import IterableDataset

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, even_steps
from collectives.testing import simulate
from tests.support.lightning_runners import make_runtime

StatefulDataLoader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.


class Stream(IterableDataset[int]):
    def __init__(self, length: int | None) -> None:
        self.length = length

    def __iter__(self) -> Iterator[int]:
        return itertools.islice(itertools.count(), self.length)


def check_resuming(exchange: Exchange, data: Any, mode: Any, **options: Any) -> None:
    """Save after each step of an epoch and after its end, and compare what follows."""

    def make_loader() -> Any:
        generator = torch.Generator().manual_seed(0)
        loader = StatefulDataLoader(data, collate_fn=sum, generator=generator, **options)
        return even_steps(loader, exchange, mode=mode)

    loader = make_loader()
    first, states = [], []
    for batch in loader:
        first.append(batch)
        states.append(copy.deepcopy(loader.state_dict()))
    final_state = copy.deepcopy(loader.state_dict())
    second = list(loader)

    for (step, state), saves_first in itertools.product(enumerate(states, 1), [False, True]):
        loader = make_loader()
        loader.load_state_dict(copy.deepcopy(state))
        if saves_first:
            loader.state_dict()
        rest = []
        for batch in loader:
            rest.append(batch)
            loader.state_dict()  # A resumed job goes on saving.
        assert rest == first[step:]
        assert list(loader) == second

    loader = make_loader()
    loader.load_state_dict(final_state)
    assert list(loader) == second


@pytest.mark.sample(4)
@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize("mode", ["min_size", "max_size"])
@pytest.mark.parametrize("kind", [range, Stream])
def test_resuming_is_exact(size: int, mode: str, kind: Any) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        check_resuming(exchange, kind((5, 10, 8)[exchange.rank]), mode, batch_size=2)

    simulate(size, program)


def test_dropped_loader_is_freed_immediately() -> None:
    """In the garbage collector, each of its workers would stall the rank for 5 seconds."""
    loader = StatefulDataLoader(range(2))
    reference = weakref.ref(loader)
    loader = even_steps(loader, Exchange(Ring, RawDDPAdapter(alone=True)), mode="min_size")
    del loader
    assert reference() is None


def test_endless_stream_is_not_drained() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        check_resuming(exchange, Stream((None, 3)[exchange.rank]), "min_size")

    simulate(2, program)


def test_dropped_batches_are_not_read() -> None:
    def program(adapter: Adapter) -> int:
        exchange = Exchange(Ring, adapter)
        read: list[Any] = []
        loader = StatefulDataLoader(range((2, 100)[exchange.rank]), collate_fn=read.append)
        list(even_steps(loader, exchange, mode="min_size"))
        return len(read)

    assert simulate(2, program) == [2, 3]


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=280)
def test_resuming_with_workers_is_exact(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    multiprocessing.set_forkserver_preload([__name__])  # Saves each worker seconds of imports.
    for mode, persistent in itertools.product(["min_size", "max_size"], [False, True]):
        data = range((3, 1, 2)[rank])
        check_resuming(exchange, data, mode, num_workers=1, persistent_workers=persistent)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
def test_workers_resume_from_the_state_of_any_rank(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    multiprocessing.set_forkserver_preload([__name__])  # Saves each worker seconds of imports.
    for mode, kind in itertools.product(["min_size", "max_size"], [range, Stream]):
        loader = StatefulDataLoader(kind(3 + 2 * rank), num_workers=1, collate_fn=sum)
        loader = even_steps(loader, exchange, mode=mode)
        epoch = list(loader)
        states = [None, None]
        dist.all_gather_object(states, loader.state_dict())
        for state in states:
            loader.load_state_dict(state)
            assert list(loader) == epoch


class Recorder(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(()))
        self.exchange = Exchange(Ring, LightningAdapter(self), timeout=20)
        self.seen: list[tuple[int, int | None]] = []

    def training_step(self, batch: int | None) -> Tensor:
        self.seen.append((self.current_epoch, batch))
        return self.weight.square()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.1)


def resume_trainer(directory: Path, data: Any, mode: Any, step: int | None) -> Any:
    """Return the batches that follow a checkpoint after ``step``, or else after the first epoch."""

    def fit(path: Path | None, **options: Any) -> Any:
        module = Recorder()
        loader = StatefulDataLoader(data, batch_size=2, collate_fn=min)
        if mode is not None:
            loader = even_steps(loader, module.exchange, mode=mode)
        make_runtime("Trainer", **options).fit(module, loader, ckpt_path=path)
        return module.seen

    saver = ModelCheckpoint(directory, "{step}", every_n_train_steps=step, save_top_k=-1)
    fit(None, max_epochs=1, callbacks=[saver], enable_checkpointing=True)
    # Without max_steps, Lightning ignores the state of a loader after an epoch.
    return fit(directory / f"step={step or 3}.ckpt", max_epochs=3, max_steps=100)


@pytest.mark.slow
@pytest.mark.ranks(1, 2, 3, timeout=100)
@pytest.mark.parametrize("kind", [range, Stream])
@pytest.mark.parametrize("step", [1, None])
@pytest.mark.filterwarnings("ignore:Be aware that when using", "ignore:You're resuming from")
def test_trainer_resumes_as_with_even_loaders(
    rank: int, world_size: int, tmp_path: Path, kind: Any, step: int | None
) -> None:
    expected = resume_trainer(tmp_path / "even", kind(5), None, step)
    if kind is Stream and step == 1:
        expected.insert(0, (0, 2))  # Plain Lightning skips the batch that it had read ahead.
    for shortest in {0, world_size - 1}:
        data = kind(5 if rank == shortest else 10)
        assert resume_trainer(tmp_path / str(shortest), data, "min_size", step) == expected
