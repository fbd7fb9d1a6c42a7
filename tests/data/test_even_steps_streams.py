"""Tests for resuming ``even_steps`` over a stream that's different on each rank."""

from __future__ import annotations

import copy
import multiprocessing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from adapters.fabric import FabricAdapter
from adapters.fabric import RankLocalStrategy as FabricRankLocalStrategy
from adapters.lightning import LightningAdapter, RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, even_steps
from collectives.errors import CheckpointError
from collectives.testing import simulate
from tests.support.lightning_runners import make_runtime
from tests.support.resume_job import fork_ranks
from tests.support.systems import needs_fork

StatefulDataLoader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader

pytestmark = pytest.mark.filterwarnings(
    "ignore:'set_vital' is deprecated",  # torchdata calls it.
    "ignore:Be aware that when using",
    "ignore:You're resuming from",
    "ignore:Your `IterableDataset` has `__len__`",
    "ignore:Found `dataloader_iter` argument",
    "ignore:You are using the `dataloader_iter` step flavor",
)

FOREIGN_STATE = "another rank's position.*RankLocalStrategy.*check_samples = False"


def items(rank: int) -> list[int]:
    return list(range(10 * rank, 10 * rank + 4))


class StatelessStream(IterableDataset[int]):
    def __init__(self, rank: int) -> None:
        self.items = items(rank)

    def __iter__(self) -> Iterator[int]:
        return iter(self.items)


class Stream(StatelessStream):
    """Its state only makes sense on the rank that saved it, and is modified in place."""

    def __init__(self, rank: int) -> None:
        super().__init__(rank)
        self.remaining = items(rank)

    def __iter__(self) -> Iterator[int]:
        while self.remaining:
            yield self.remaining.pop(0)
        self.remaining = list(self.items)

    def state_dict(self) -> dict[str, Any]:
        # torchdata's workers only notice changes to a copy.
        return {"remaining": list(self.remaining) if get_worker_info() else self.remaining}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.remaining = state["remaining"]


class SizedStream(Stream):
    def __len__(self) -> int:
        return len(self.items)


class PositionStream(Stream):
    """Its state applies to every rank."""

    def state_dict(self) -> dict[str, Any]:
        return {"position": len(self.items) - len(self.remaining)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.remaining = self.items[state["position"] :]


def make_loader(exchange: Exchange, stream: Any, **options: Any) -> Any:
    loader = StatefulDataLoader(stream, batch_size=None, **options)
    return even_steps(loader, exchange, mode="min_size")


# ---- custom loops --------------------------------------------------------------------------------


def state_after_one_batch(loader: Any) -> Any:
    next(iter(loader))
    return copy.deepcopy(loader.state_dict())


def state_of_rank_0(kind: Any, size: int = 3) -> Any:
    def program(adapter: Adapter) -> Any:
        return state_after_one_batch(make_loader(Exchange(Ring, adapter), kind(adapter.rank)))

    return simulate(size, program)[0]


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_new_workers_dont_need_the_state_of_a_finished_epoch(rank: int) -> None:
    multiprocessing.set_forkserver_preload([__name__])
    loader = make_loader(Exchange(Ring, RawDDPAdapter()), Stream(rank), num_workers=1)
    assert list(loader) == items(rank)
    states = [loader.state_dict()]
    torch.distributed.broadcast_object_list(states)
    loader.load_state_dict(*states)
    assert list(loader) == items(rank)


def test_all_ranks_reject_the_state_of_another_rank() -> None:
    state = state_of_rank_0(Stream)

    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Ring, adapter)
        own_state = state_after_one_batch(make_loader(exchange, Stream(adapter.rank)))
        loader = make_loader(exchange, Stream(adapter.rank))
        loader.load_state_dict(copy.deepcopy(state))
        for _ in ("as loaded", "saved again"):
            with pytest.raises(CheckpointError, match=FOREIGN_STATE):
                list(loader)
            loader.load_state_dict(loader.state_dict())
        loader.load_state_dict(own_state)
        return list(loader)

    assert simulate(3, program) == [[1, 2, 3], [11, 12, 13], [21, 22, 23]]


def test_position_that_applies_to_every_rank_can_be_allowed() -> None:
    state = state_of_rank_0(PositionStream)

    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Ring, adapter)
        loader = make_loader(exchange, PositionStream(adapter.rank))
        loader.load_state_dict(state)
        with pytest.raises(CheckpointError, match=FOREIGN_STATE):
            list(loader)
        exchange.check_samples = False
        rest = list(loader)
        assert loader.state_dict()["even_steps_rank"] == adapter.rank
        return rest

    assert simulate(3, program) == [[1, 2, 3], [11, 12, 13], [21, 22, 23]]


@pytest.mark.parametrize(("before", "after"), [(3, 2), (2, 3), (3, 1)])
def test_all_ranks_reject_another_number_of_ranks(before: int, after: int) -> None:
    """Each rank loads its own state if there's one, so none of them has another rank's."""

    def save(adapter: Adapter) -> Any:
        loader = make_loader(Exchange(Ring, adapter), PositionStream(adapter.rank))
        return state_after_one_batch(loader)

    def resume(adapter: Adapter) -> list[int]:
        exchange = Exchange(Ring, adapter)
        loader = make_loader(exchange, PositionStream(adapter.rank))
        if adapter.rank < before:
            loader.load_state_dict(states[adapter.rank])
        for _ in ("as loaded", "saved again"):
            with pytest.raises(CheckpointError, match=f"ranks changed from {before} to {after}"):
                list(loader)
            loader.load_state_dict(loader.state_dict())
        exchange.check_samples = False
        loader.load_state_dict(states[0])
        return list(loader)

    states = simulate(before, save)
    assert simulate(after, resume) == [items(rank)[1:] for rank in range(after)]


def test_states_are_interchangeable_with_an_unwrapped_loader() -> None:
    """Earlier versions saved the unwrapped loader's state."""
    plain = StatefulDataLoader(PositionStream(0), batch_size=None)
    untagged = state_after_one_batch(plain)
    plain.load_state_dict(state_of_rank_0(PositionStream))
    assert list(plain) == [1, 2, 3]

    def program(adapter: Adapter) -> list[int]:
        loader = make_loader(Exchange(Ring, adapter), PositionStream(adapter.rank))
        loader.load_state_dict(untagged)
        return list(loader)

    assert simulate(2, program) == [[1, 2, 3], [11, 12, 13]]


def test_one_rank_can_save_before_the_first_loop() -> None:
    def program(adapter: Adapter) -> int | None:
        loader = make_loader(Exchange(Ring, adapter), Stream(adapter.rank))
        return loader.state_dict()["even_steps_rank"] if adapter.rank == 1 else None

    assert simulate(2, program) == [None, 1]


def test_state_need_not_be_a_dict() -> None:
    class Loader(DataLoader[int]):
        def state_dict(self) -> int:
            return self.position

        def load_state_dict(self, position: int) -> None:
            self.position = position

    exchange = Exchange(Ring, RawDDPAdapter(alone=True))
    loader = even_steps(Loader(Stream(0)), exchange, mode="min_size")
    loader.load_state_dict(3)
    assert loader.state_dict() == 3


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=100)
def test_fabric_needs_its_rank_local_strategy(rank: int, tmp_path: Path) -> None:
    def resume(name: str, strategy: Any) -> list[int]:
        fabric = make_runtime("Fabric", strategy=strategy)
        fabric.launch()
        exchange = Exchange(Ring, FabricAdapter(fabric))
        model = fabric.setup(nn.Linear(1, 1))
        loader = make_loader(exchange, Stream(rank))
        next(iter(fabric.setup_dataloaders(loader)))
        fabric.save(tmp_path / name, {"model": model, "loader": loader})
        loader = make_loader(exchange, Stream(rank))
        fabric.load(tmp_path / name, {"model": model, "loader": loader})
        return list(fabric.setup_dataloaders(loader))

    with pytest.raises(CheckpointError, match=FOREIGN_STATE):
        resume("ddp.ckpt", "ddp")
    assert resume("rank_local.ckpt", FabricRankLocalStrategy()) == items(rank)[1:]


# ---- under a Trainer -----------------------------------------------------------------------------


class Recorder(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(()))
        self.exchange = Exchange(Ring, LightningAdapter(self), timeout=60)
        self.seen: list[int] = []

    def training_step(self, batch: int) -> Tensor:
        self.seen.append(batch)
        return self.weight.square()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.1)


class IteratorRecorder(Recorder):
    def training_step(self, dataloader_iter: Any) -> Tensor:
        return super().training_step(next(dataloader_iter)[0])


class WithWarmup(Recorder):
    def configure_optimizers(self) -> torch.optim.Optimizer:
        _ = self.trainer.estimated_stepping_batches  # Starts the loader before its state is loaded.
        return super().configure_optimizers()


def fit(
    directory: Path,
    stream: Any,
    step: int | None = None,
    *,
    rank_local: bool = True,
    kind: Any = Recorder,
    num_workers: int = 0,
    **options: Any,
) -> list[int]:
    """Return the batches after ``step``. Without one, start a run that saves after every step."""
    module = kind()
    loader = make_loader(module.exchange, stream, num_workers=num_workers)
    if step is None:
        saver = ModelCheckpoint(directory, "{step}", every_n_train_steps=1, save_top_k=-1)
        options |= {"callbacks": [saver], "enable_checkpointing": True}
    strategy = RankLocalStrategy() if rank_local else "ddp"
    trainer = make_runtime("Trainer", **{"max_epochs": 1, "strategy": strategy, **options})
    trainer.fit(module, loader, ckpt_path=step and directory / f"step={step}.ckpt")
    return module.seen


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
@pytest.mark.parametrize("stream", [Stream, SizedStream])
def test_trainer_rejects_a_checkpoint_with_only_one_state(
    rank: int, tmp_path: Path, stream
) -> None:
    fit(tmp_path, stream(rank), rank_local=False)
    with pytest.raises(CheckpointError, match=FOREIGN_STATE):
        fit(tmp_path, stream(rank), 1, rank_local=False)


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=200)
@pytest.mark.parametrize(
    ("stream", "options"),
    [
        pytest.param(Stream, {}, id="unsized"),
        pytest.param(SizedStream, {}, id="sized"),
        pytest.param(Stream, {"limit_train_batches": 4}, id="limited"),
        pytest.param(Stream, {"kind": IteratorRecorder}, id="dataloader_iter"),
        pytest.param(Stream, {"kind": WithWarmup}, id="started early"),
        pytest.param(StatelessStream, {"rank_local": False}, id="stateless"),
    ],
)
def test_trainer_resumes_at_the_next_batch(rank: int, tmp_path: Path, stream, options) -> None:
    """This follows the hint, which is to start a new run with ``RankLocalStrategy``."""
    assert fit(tmp_path, stream(rank), **options) == items(rank)
    for step in (1, 3):
        assert fit(tmp_path, stream(rank), step, **options) == items(rank)[step:]


@pytest.mark.slow
@needs_fork
@pytest.mark.ranks(1, backend=None, timeout=200)
@pytest.mark.filterwarnings(
    "ignore:load_checkpoint.*differed across", "ignore:Checkpoint directory"
)
def test_trainer_names_the_changed_number_of_ranks(tmp_path: Path) -> None:
    def start(rank: int) -> None:
        fit(tmp_path, Stream(rank))

    def resume_on_fewer(rank: int) -> None:
        problem = rf"from 3 to 2.*rank {rank} of 2.*Resume on 3 rank.*howto/streaming.md"
        with pytest.raises(CheckpointError, match=problem) as error:
            fit(tmp_path, Stream(rank), 1)
        assert "RankLocalStrategy" not in str(error.value)

    def follow_hint(rank: int) -> None:
        assert fit(tmp_path, Stream(rank), 1) == items(rank)[1:]

    for size, program in [(3, start), (2, resume_on_fewer), (3, follow_hint)]:
        fork_ranks(size, program, tmp_path)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
def test_trainer_resumes_at_the_next_batch_with_workers(rank: int, tmp_path: Path) -> None:
    multiprocessing.set_forkserver_preload([__name__])  # Saves each worker seconds of imports.
    for stream in (Stream, SizedStream, StatelessStream):
        directory = tmp_path / stream.__name__
        fit(directory, stream(rank), num_workers=1)
        assert fit(directory, stream(rank), 1, num_workers=1) == items(rank)[1:]


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=100)
def test_trainer_resumes_across_epochs(rank: int, tmp_path: Path) -> None:
    options = {"max_epochs": 3, "max_steps": 8}
    expected = 2 * items(rank)
    assert fit(tmp_path, Stream(rank), **options) == expected
    for step in (3, 4, 5):
        assert fit(tmp_path, Stream(rank), step, **options) == expected[step:]


@pytest.mark.slow
@pytest.mark.ranks(1)
def test_loader_that_the_module_reads_itself_is_not_rewound(tmp_path: Path) -> None:
    class Module(Recorder):
        def on_train_start(self) -> None:
            state = state_after_one_batch(make_loader(self.exchange, Stream(0)))
            assert state["dataset_state"] == {"remaining": [1, 2, 3]}

    fit(tmp_path, Stream(0), kind=Module)
