"""A job that stops and resumes on another number of ranks ends like one uninterrupted process."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback, LightningDataModule, LightningModule, Trainer, strategies
from lightning.pytorch.callbacks import BatchSizeFinder, OnExceptionCheckpoint
from torch import Tensor
from torch.distributed.fsdp import fully_shard
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.lightning import LightningAdapter, RankLocalStrategy
from collectives import Exchange, Ring, global_batch_sampler
from collectives.errors import CheckpointError, ContextError
from tests.support.docs import ROOT, table
from tests.support.resume_job import (
    RUNTIMES,
    Job,
    PlainRetriever,
    Result,
    Retriever,
    SaveEverywhere,
    Towers,
    collate,
    make_loader,
    make_trainer,
    plain_loss,
    read_result,
    run,
    single_process,
    under_trainer,
)
from tests.support.systems import needs_fork

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

JOBS = {
    "mid-epoch": Job(),
    "accumulation": Job(accumulate=2, stop=3),
    "replicated": Job(copies=2),
    "last-batch": Job(stop=8),
    "one-sample-left": Job(num_samples=91),
}


def check_results(job: Job, first: Result, rest: Result) -> None:
    expected = single_process(job)
    assert len(first.batches) == job.stop * job.accumulate
    assert first.batches + rest.batches == expected.seen
    torch.testing.assert_close(rest.weights, expected.weights(), rtol=0, atol=1e-12)


@needs_fork
@pytest.mark.slow
@pytest.mark.parametrize("name", JOBS)
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.ranks(1, backend=None, timeout=120)
def test_resuming_on_other_ranks(runtime: str, name: str, tmp_path: Path) -> None:
    job = JOBS[name]
    first_size, *sizes = (3, 2, 5) if job.copies == 1 else (4, 2, 6)
    first = run(RUNTIMES[runtime], job, first_size, tmp_path)
    for size in sizes:
        check_results(job, first, run(RUNTIMES[runtime], job, size, tmp_path))


@needs_fork
@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=240)
def test_resuming_under_rank_local_strategy(tmp_path: Path) -> None:
    """The workers' seeds differ across ranks, so the checkpoint has a loader state for each."""
    job = Job(workers=1)
    train = partial(under_trainer, strategy=RankLocalStrategy())
    first = run(train, job, 2, tmp_path)
    for size in (2, 1):
        check_results(job, first, run(train, job, size, tmp_path))


@needs_fork
@pytest.mark.slow
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.ranks(1, backend=None, timeout=240)
def test_loader_with_workers_that_stopped_after_its_last_batch(
    runtime: str, tmp_path: Path
) -> None:
    job = Job(stop=8, workers=1)
    first = run(RUNTIMES[runtime], job, 1, tmp_path)
    check_results(job, first, run(RUNTIMES[runtime], job, 2, tmp_path))


class Sharded(Retriever):
    def configure_model(self) -> None:
        assert self.device_mesh is not None
        fully_shard(self.towers, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self) -> Any:
        assert self.trainer.estimated_stepping_batches > 0  # FSDP loads the checkpoint after this.
        return super().configure_optimizers()

    def on_train_end(self) -> None:
        parameters: Any = self.towers.parameters()
        weights = torch.cat([x.full_tensor().flatten() for x in parameters]).detach()
        vars(self.towers)["weights"] = lambda: weights


@needs_fork
@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=120)
def test_resuming_under_fsdp2(tmp_path: Path) -> None:
    def train(job: Job, path: Path) -> Towers:
        strategy = strategies.ModelParallelStrategy(dist.get_world_size(), tensor_parallel_size=1)
        return under_trainer(job, path, Sharded, strategy=strategy)

    first = run(train, Job(), 3, tmp_path)
    check_results(Job(), first, run(train, Job(), 2, tmp_path))


@needs_fork
@pytest.mark.slow
def test_resuming_under_torchrun(tmp_path: Path) -> None:
    results = []
    for size in (3, 2, 5):
        launcher = ["-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
        job = [
            "--nproc-per-node",
            str(size),
            "-m",
            "tests.support.resume_job",
            "DDP",
            str(tmp_path),
        ]
        subprocess.run([sys.executable, *launcher, *job], cwd=ROOT, check=True, timeout=200)
        results.append(read_result(Job(), size, tmp_path))
    for rest in results[1:]:
        check_results(Job(), results[0], rest)


@needs_fork
@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=120)
def test_comparison_with_lightning(tmp_path: Path) -> None:
    measured = []
    for module_type in (Retriever, PlainRetriever):
        train = partial(under_trainer, module_type=module_type)
        folders = [tmp_path / module_type.__name__ / name for name in ("whole", "stopped")]
        for folder in folders:
            folder.mkdir(parents=True)
        whole = run(train, Job(stop=12), 1, folders[0])
        first = run(train, Job(), 3, folders[1])
        rest = run(train, Job(), 2, folders[1])
        expected = Counter(i for batch in whole.batches for i in batch)
        actual = Counter(i for batch in first.batches + rest.batches for i in batch)
        error = float((rest.weights - whole.weights).abs().max())
        difference = "under 1e-12" if error < 1e-12 else f"{error:.2f}"
        extra, skipped = (actual - expected).total(), (expected - actual).total()
        measured.append(f"{extra} extra samples, {skipped} skipped, weight difference {difference}")
    rows = table("benchmarks/README.md", "Other measurements")
    assert measured == [result for what, result, _ in rows if what.startswith("Resuming with")]


# ---- every point at which a Trainer can save, in a single process --------------------------------


class Scheduled(Retriever):
    """Adds validation, and schedulers that would notice a lost or extra step or epoch."""

    def val_dataloader(self) -> Any:
        return DataLoader(range(1))  # type: ignore[arg-type]

    def validation_step(self, _: Tensor) -> None:
        pass

    def configure_optimizers(self) -> Any:
        optimizer = self.towers.optimizer()
        per_step = {"scheduler": StepLR(optimizer, 1, 0.9), "interval": "step"}
        return [optimizer], [StepLR(optimizer, 1, 0.5), per_step]


@pytest.mark.sample("max_steps-no-validation-accumulation", "max_epochs-no-validation-limit")
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, id="plain"),
        pytest.param({"accumulate_grad_batches": 2}, id="accumulation"),
        pytest.param({"limit_train_batches": 2}, id="limit"),
        pytest.param({"reload_dataloaders_every_n_epochs": 1}, id="reload"),
    ],
)
@pytest.mark.parametrize("validation", [0, 1], ids=["no-validation", "validation"])
@pytest.mark.parametrize("limit", [{"max_epochs": 3}, {"max_steps": 7}], ids=min)
def test_every_checkpoint_of_a_trainer_resumes_exactly(
    limit: dict[str, int], validation: int, options: dict[str, int], tmp_path: Path
) -> None:
    job = Job(num_samples=11, batch_size=4)
    options = {**limit, **options, "limit_val_batches": validation}
    expected = Scheduled(job)
    make_trainer(callbacks=SaveEverywhere(tmp_path), **options).fit(expected)
    for steps in (3, 4):
        trainer = make_trainer(**{**options, "max_steps": steps})
        trainer.fit(Scheduled(job))
        trainer.save_checkpoint(tmp_path / f"after_fit-{steps}.ckpt")

    paths = list(tmp_path.iterdir())
    assert len(paths) >= 9
    for path in paths:
        module = Scheduled(job)
        make_trainer(**options).fit(module, ckpt_path=path)
        assert module.towers.weights().equal(expected.towers.weights()), path.name


class SaveAtStart(Callback):
    def __init__(self, path: Path) -> None:
        self.path = path

    def on_train_start(self, trainer: Trainer, *_: object) -> None:
        trainer.save_checkpoint(self.path)


@pytest.mark.parametrize("name", ["train_batch_end-0", "train_batch_end-2", "train_epoch_end-2"])
def test_saving_again_right_after_resuming(name: str, tmp_path: Path) -> None:
    job = Job(num_samples=11, batch_size=4)
    expected = Scheduled(job)
    make_trainer(callbacks=SaveEverywhere(tmp_path), max_epochs=3).fit(expected)
    path = tmp_path / f"{name}.ckpt"
    for _ in range(2):
        module = Scheduled(job)
        make_trainer(callbacks=SaveAtStart(path), max_epochs=3).fit(module, ckpt_path=path)
        assert module.towers.weights().equal(expected.towers.weights())


class PlainLoader(Scheduled):
    def train_dataloader(self) -> Any:
        loader = super().train_dataloader()
        return DataLoader(loader.dataset, batch_sampler=loader.batch_sampler, collate_fn=collate)


def logger_step(trainer: Any) -> int:
    """Return the step under which Lightning's loggers record metrics."""
    return int(trainer.fit_loop.epoch_loop._batches_that_stepped)


class Warmup(Scheduled):
    def configure_optimizers(self) -> Any:
        assert self.trainer.estimated_stepping_batches == 9  # This starts the loader.
        return super().configure_optimizers()


class Mining(PlainLoader):
    """Makes extra passes, which must start from their beginning even after a resume."""

    def on_train_start(self) -> None:
        assert len(list(make_loader(self.job, self.exchange))) == 3

    def on_train_batch_end(self, *_: object) -> None:
        loader: Any = self.trainer.train_dataloader
        assert len(list(loader)) == 3


@pytest.mark.sample("ranks=1-PlainLoader")
@pytest.mark.parametrize("module_type", [PlainLoader, Warmup, Mining])
@pytest.mark.ranks(1, backend=None, timeout=120)  # The rank takes its workers' server with it.
def test_position_comes_from_the_trainer(module_type: Any, tmp_path: Path) -> None:
    job = Job(num_samples=11, batch_size=4, workers=int(module_type is Warmup))
    expected = module_type(job)
    trainer = make_trainer(callbacks=SaveEverywhere(tmp_path), max_epochs=3)
    trainer.fit(expected)
    for path in tmp_path.glob("train_*.ckpt"):
        module = module_type(job)
        resumed = make_trainer(max_epochs=3, limit_val_batches=0)
        resumed.fit(module, ckpt_path=path)
        assert module.towers.weights().equal(expected.towers.weights()), path.name
        assert logger_step(resumed) == logger_step(trainer), path.name


def test_record_outlasts_the_run(tmp_path: Path) -> None:
    """Checkpoints contain this record, so its layout can't change."""
    job = Job(num_samples=11, batch_size=4)
    path = tmp_path / "stop.ckpt"
    for resume in (None, path):  # The second run has nothing left to do.
        trainer = make_trainer(max_steps=4)
        module: Any = Scheduled(job)
        trainer.fit(module, ckpt_path=resume)
        trainer.validate(module, verbose=False)
        trainer.save_checkpoint(path)
    options = {"num_samples": 11, "batch_size": 4, "shuffle": True, "seed": 0}
    record = torch.load(path)["loops"]["fit_loop"]["state_dict"]["global_batch_sampler"]
    assert record == {"options": [options], "accumulate_grad_batches": 1}
    module = Scheduled(job)
    make_trainer(max_epochs=3).fit(module, ckpt_path=path)
    assert module.towers.seen == single_process(job).seen[4:]


def test_options_can_only_change_between_epochs(tmp_path: Path) -> None:
    make_trainer(callbacks=SaveEverywhere(tmp_path), max_epochs=2).fit(PlainLoader(Job(11, 4)))
    module = PlainLoader(Job(11, 6))
    with pytest.raises(CheckpointError, match=r"began with .*'batch_size': 4.*Finish the epoch"):
        make_trainer(max_epochs=3).fit(module, ckpt_path=tmp_path / "train_batch_end-1.ckpt")
    for name in ("train_batch_end-2", "validation_end-2", "train_epoch_end-2"):
        module = PlainLoader(Job(11, 6))
        make_trainer(max_epochs=3).fit(module, ckpt_path=tmp_path / f"{name}.ckpt")
        assert module.towers.seen == single_process(Job(11, 6)).seen[4:]


def test_overfitting_repeats_the_same_batch() -> None:
    module = PlainLoader(Job(11, 4))
    make_trainer(max_epochs=2, overfit_batches=1).fit(module)
    first, second = module.towers.seen
    assert first == second


class LateFinder(BatchSizeFinder):
    def on_fit_start(self, *_: object) -> None:
        pass

    def on_train_epoch_start(self, trainer: Trainer, module: LightningModule) -> None:
        if trainer.current_epoch == 1:
            self.scale_batch_size(trainer, module)


def test_tuner_in_the_middle_of_a_run(tmp_path: Path) -> None:
    module = PlainLoader(Job(11, 4))
    vars(module)["batch_size"] = 4
    options = {"default_root_dir": tmp_path, "limit_val_batches": 0}
    make_trainer(max_epochs=3, callbacks=LateFinder(max_trials=1), **options).fit(module)
    assert module.towers.seen[-3:] == single_process(Job(11, 4)).seen[-3:]


class OtherSampler(Scheduled):
    def train_dataloader(self) -> Any:
        return StatefulDataLoader(range(11), batch_size=4, collate_fn=collate)


def test_switching_from_another_sampler(tmp_path: Path) -> None:
    job = Job(num_samples=11, batch_size=4)
    make_trainer(callbacks=SaveEverywhere(tmp_path), max_epochs=2).fit(OtherSampler(job))
    with pytest.raises(CheckpointError, match="began with another sampler"):
        make_trainer(max_epochs=3).fit(
            Scheduled(job), ckpt_path=tmp_path / "train_batch_end-1.ckpt"
        )
    for name in ("train_batch_end-2", "validation_end-2", "train_epoch_end-2"):
        module = Scheduled(job)
        make_trainer(max_epochs=3).fit(module, ckpt_path=tmp_path / f"{name}.ckpt")
        assert module.towers.seen == single_process(job).seen[6:], name


class TwoLoaders(Scheduled):
    def train_dataloader(self) -> Any:
        shorter = make_loader(self.job._replace(num_samples=7), self.exchange)
        return [super().train_dataloader(), shorter]

    def training_step(self, batches: Any) -> Tensor:
        return super().training_step(batches[0]) + super().training_step(batches[1])


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [1, 2])
def test_two_training_loaders(accumulate: int, tmp_path: Path) -> None:
    job = Job(num_samples=19, batch_size=4)
    options = {"max_epochs": 3, "accumulate_grad_batches": accumulate}
    expected = TwoLoaders(job)
    make_trainer(callbacks=SaveEverywhere(tmp_path), **options).fit(expected)
    for step in range(5):
        module = TwoLoaders(job)
        make_trainer(**options).fit(module, ckpt_path=tmp_path / f"train_batch_end-{step}.ckpt")
        assert module.towers.weights().equal(expected.towers.weights())


class Mixed(TwoLoaders):
    def train_dataloader(self) -> Any:
        other = StatefulDataLoader(range(11), batch_size=4, collate_fn=collate)
        return [make_loader(self.job, self.exchange), other]


def test_loaders_stay_in_step_if_one_cannot_be_rewound(tmp_path: Path) -> None:
    options = {"max_epochs": 3, "accumulate_grad_batches": 2}
    expected = Mixed(Job(11, 4))
    make_trainer(callbacks=SaveEverywhere(tmp_path), **options).fit(expected)
    module = Mixed(Job(11, 4))
    make_trainer(**options).fit(module, ckpt_path=tmp_path / "train_batch_end-0.ckpt")
    assert module.towers.seen == expected.towers.seen[8:]


def test_accumulation_may_change(tmp_path: Path) -> None:
    expected = Scheduled(Job(11, 4))
    make_trainer(callbacks=SaveEverywhere(tmp_path), max_epochs=3).fit(expected)
    module = Scheduled(Job(11, 4))
    trainer = make_trainer(max_epochs=3, accumulate_grad_batches=2)
    trainer.fit(module, ckpt_path=tmp_path / "train_batch_end-0.ckpt")
    assert module.towers.seen == expected.towers.seen[4:]


@pytest.mark.parametrize(
    ("before", "after"), [((4, 1), (2, 2)), ((2, 2), (4, 1)), ((2, 2), (1, 4))]
)
@pytest.mark.sample(1)
def test_trading_batch_size_for_accumulation(before: Any, after: Any, tmp_path: Path) -> None:
    def fit(sizes: Any, path: Path | None = None, **options: Any) -> list[int]:
        batch_size, accumulate = sizes
        module = Scheduled(Job(19, batch_size))
        trainer = make_trainer(max_epochs=3, accumulate_grad_batches=accumulate, **options)
        trainer.fit(module, ckpt_path=path)
        assert trainer.global_step == 15
        return [i for batch in module.towers.seen for i in batch]

    expected = fit(before, callbacks=SaveEverywhere(tmp_path))
    again = tmp_path / "again.ckpt"
    for step in (1, 2, 3):
        path = tmp_path / f"train_batch_end-{step}.ckpt"
        rest = expected[19 + (step + 1) // before[1] * 4 :]
        assert fit(after, path, callbacks=SaveAtStart(again)) == rest
        assert fit(after, again) == fit(before, again) == rest


@pytest.mark.parametrize(("batch_size", "accumulate"), [(2, 1), (2, 4), (8, 1)])
def test_samples_of_a_step_cannot_change(batch_size: int, accumulate: int, tmp_path: Path) -> None:
    make_trainer(callbacks=SaveEverywhere(tmp_path), max_epochs=2).fit(PlainLoader(Job(19, 4)))
    saver = OnExceptionCheckpoint(tmp_path, "failed")
    trainer = make_trainer(max_epochs=3, accumulate_grad_batches=accumulate)
    trainer.callbacks.append(saver)  # type: ignore[attr-defined]
    path = tmp_path / "train_batch_end-1.ckpt"
    with pytest.raises(CheckpointError, match="change the gradient accumulation"):
        trainer.fit(PlainLoader(Job(19, batch_size)), ckpt_path=path)

    module = PlainLoader(Job(19, 2))  # The checkpoint that the error caused is still usable.
    make_trainer(max_epochs=3, accumulate_grad_batches=2).fit(module, ckpt_path=saver.ckpt_path)
    assert module.towers.seen == single_process(Job(19, 2)).seen[14:]


class DroppingLast(Scheduled):
    def train_dataloader(self) -> Any:
        options: Any = {"batch_size": self.job.batch_size, "replicate": (), "drop_last": True}
        sampler = global_batch_sampler(range(14), self.exchange, **options)
        return DataLoader(range(14), batch_sampler=sampler, collate_fn=collate)  # type: ignore[arg-type]


def test_new_batch_size_drops_the_same_samples(tmp_path: Path) -> None:
    expected = DroppingLast(Job(14, 4))
    make_trainer(callbacks=SaveEverywhere(tmp_path), max_epochs=3).fit(expected)
    path = tmp_path / "train_batch_end-0.ckpt"
    options = {"max_epochs": 3, "accumulate_grad_batches": 2}
    module = DroppingLast(Job(14, 2))
    with pytest.raises(CheckpointError, match="pass limit_train_batches=6 "):
        make_trainer(**options).fit(module, ckpt_path=path)
    make_trainer(limit_train_batches=6, **options).fit(module, ckpt_path=path)
    halves = [half for batch in expected.towers.seen[4:] for half in (batch[:2], batch[2:])]
    assert module.towers.seen == halves


def test_saving_before_the_first_batch(tmp_path: Path) -> None:
    class Saver(Callback):
        def on_train_batch_start(self, trainer: Trainer, *_: object) -> None:
            trainer.save_checkpoint(tmp_path / "first.ckpt")

    make_trainer(callbacks=Saver(), max_steps=1).fit(PlainLoader(Job(11, 4)))
    module = PlainLoader(Job(11, 4))
    make_trainer(max_epochs=3).fit(module, ckpt_path=tmp_path / "first.ckpt")
    assert module.towers.seen == single_process(Job(11, 4)).seen


class CountingDataset(list[int]):
    """Counts the samples that it has loaded, and returns that count as the next one."""

    num_loaded = 0

    def __getitem__(self, _: Any) -> Any:
        self.num_loaded += 1
        return self.num_loaded

    def state_dict(self) -> dict[str, int]:
        return {"num_loaded": self.num_loaded}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.num_loaded = state["num_loaded"]


class WithDatasetState(Scheduled):
    def train_dataloader(self) -> Any:
        sampler = super().train_dataloader().batch_sampler
        options = {"batch_sampler": sampler, "collate_fn": collate, "num_workers": 1}
        return StatefulDataLoader(CountingDataset(range(11)), **options)


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=120)
def test_new_batch_size_keeps_the_state_of_the_dataset(tmp_path: Path) -> None:
    make_trainer(callbacks=SaveEverywhere(tmp_path), max_epochs=2).fit(WithDatasetState(Job(11, 4)))
    module = WithDatasetState(Job(11, 2))
    trainer = make_trainer(max_epochs=2, accumulate_grad_batches=2)
    trainer.fit(module, ckpt_path=tmp_path / "train_batch_end-0.ckpt")
    assert module.towers.seen == [[5, 6], [7, 8], [9, 10], [11]]


class Failing(Retriever):
    def train_dataloader(self) -> Any:
        loader = super().train_dataloader()
        loader.collate_fn = self.collate
        return loader

    def collate(self, ids: list[int]) -> Any:
        if len(self.towers.seen) == 4:
            raise OSError("unreadable")
        return collate(ids)


def test_batch_that_failed_to_load_is_repeated(tmp_path: Path) -> None:
    job = Job(11, 4)
    saver = OnExceptionCheckpoint(tmp_path, "failed")
    trainer = make_trainer(max_epochs=3)
    trainer.callbacks.append(saver)  # type: ignore[attr-defined]
    with pytest.raises(OSError, match="unreadable"):
        trainer.fit(Failing(job))
    module = Retriever(job)
    make_trainer(max_epochs=3).fit(module, ckpt_path=saver.ckpt_path)
    assert module.towers.seen == single_process(job).seen[4:]


class Snapshots(Scheduled):
    def train_dataloader(self) -> Any:
        loader = super().train_dataloader()
        loader.snapshot_every_n_steps = 2
        return loader


@needs_fork
@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=120)
def test_loader_that_only_takes_some_snapshots(tmp_path: Path) -> None:
    job = Job(num_samples=11, batch_size=4, workers=1)
    expected = Snapshots(job)
    make_trainer(callbacks=SaveEverywhere(tmp_path), max_epochs=3).fit(expected)
    for path in tmp_path.glob("train_*.ckpt"):
        module = Snapshots(job)
        make_trainer(max_epochs=3).fit(module, ckpt_path=path)
        assert module.towers.weights().equal(expected.towers.weights()), path.name


class WithoutAdapter(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.towers = Towers()

    def training_step(self, ids: Tensor) -> Tensor:
        return plain_loss(*self.towers(ids, len(ids)))

    def configure_optimizers(self) -> Any:
        return self.towers.optimizer()


class LateModule(WithoutAdapter):
    def configure_optimizers(self) -> Any:
        self.adapter = LightningAdapter(self)
        return super().configure_optimizers()


class LateData(LightningDataModule):
    def make_exchange(self) -> Exchange:
        return Exchange(Ring, LightningAdapter(self.trainer))  # type: ignore[arg-type]

    def train_dataloader(self) -> Any:
        sampler = global_batch_sampler(range(11), self.make_exchange(), batch_size=4, replicate=())
        return StatefulDataLoader(range(11), batch_sampler=sampler)


class EarlyData(LateData):
    def setup(self, stage: str) -> None:  # noqa: ARG002
        self.exchange = super().make_exchange()

    def make_exchange(self) -> Exchange:
        return self.exchange


def test_adapter_that_is_created_after_loading(tmp_path: Path) -> None:
    path = tmp_path / "stop.ckpt"
    trainer = make_trainer(max_steps=4)
    trainer.fit(WithoutAdapter(), LateData())
    trainer.save_checkpoint(path)
    with pytest.raises(ContextError, match=r"before any LightningAdapter.*__init__ or setup\(\)"):
        make_trainer(max_epochs=3).fit(WithoutAdapter(), LateData(), ckpt_path=path)

    with pytest.raises(ContextError, match="before any LightningAdapter"):
        make_trainer(max_epochs=3).fit(LateModule(), LateData(), ckpt_path=path)

    module = WithoutAdapter()
    make_trainer(max_epochs=3).fit(module, EarlyData(), ckpt_path=path)
    assert module.towers.weights().equal(single_process(Job(11, 4)).weights())


def test_other_loaders_resume_as_in_plain_lightning(tmp_path: Path) -> None:
    path = tmp_path / "stop.ckpt"
    trainer = make_trainer(max_steps=4)
    trainer.fit(WithoutAdapter(), StatefulDataLoader(range(11), 4))
    trainer.save_checkpoint(path)
    plain = WithoutAdapter()
    ours = WithoutAdapter()
    LightningAdapter(ours)
    for module in (plain, ours):
        make_trainer(max_epochs=3).fit(module, StatefulDataLoader(range(11), 4), ckpt_path=path)
    assert ours.towers.seen == plain.towers.seen
