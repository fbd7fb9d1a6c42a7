"""Lightning must behave the same with and without an exchange.

Every scenario runs twice. The second run wraps its loaders in ``even_steps`` and sends its
activations to the next rank and back, which changes neither values nor gradients. Everything that
a user can observe must then be identical.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.fabric.strategies import ModelParallelStrategy as FabricModelParallel
from lightning.pytorch import callbacks
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.loggers import Logger
from lightning.pytorch.tuner.tuning import Tuner
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SequentialSampler,
    WeightedRandomSampler,
)

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring, even_steps
from tests.support.lightning_runners import GroupEnvironment
from tests.support.recipe import full_weights

# Lightning warns about worker counts, existing checkpoint folders and mid-epoch resumption, and its
# CLI uses deprecated jsonargparse API.
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::DeprecationWarning")

SAMPLES: Any = list(range(17))


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(dist.get_rank(), dist.get_rank() + 6))


class ReversedBatches(BatchSampler):
    def __iter__(self) -> Iterator[list[int]]:
        return (batch[::-1] for batch in super().__iter__())


class ResumableLoader(DataLoader[int]):
    """A loader that resumes in mid-epoch, like torchdata's StatefulDataLoader."""

    consumed = skip = 0

    def __iter__(self) -> Any:
        self.consumed, self.skip = self.skip, 0
        for batch in list(super().__iter__())[self.consumed :]:
            self.consumed += 1
            yield batch

    def state_dict(self) -> dict[str, int]:
        return {"consumed": self.consumed}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.skip = state["consumed"]


LOADERS: dict[str, Callable[[int], DataLoader[int]]] = {
    "sequential": lambda n: DataLoader(SAMPLES, batch_size=n),
    "shuffled": lambda n: DataLoader(SAMPLES, batch_size=n, shuffle=True),
    "short": lambda n: DataLoader(SAMPLES[:9], batch_size=n, drop_last=True),
    "distributed": lambda n: DataLoader(
        SAMPLES, batch_size=n, sampler=DistributedSampler(SAMPLES, seed=7)
    ),
    "weighted": lambda n: DataLoader(
        SAMPLES, batch_size=n, sampler=WeightedRandomSampler(SAMPLES, 12)
    ),
    "batch sampler": lambda n: DataLoader(
        SAMPLES, batch_sampler=ReversedBatches(SequentialSampler(SAMPLES), n, drop_last=False)
    ),
    "stream": lambda n: DataLoader(Stream(), batch_size=n),
    "resumable": lambda n: ResumableLoader(SAMPLES, batch_size=n, shuffle=True),
}


class Model(pl.LightningModule):
    """Records its batches and the Trainer's state in ``events``."""

    def __init__(
        self,
        use_exchange: bool = False,
        train: tuple[str, ...] = ("shuffled",),
        evaluate: tuple[str, ...] = ("short",),
    ) -> None:
        super().__init__()
        self.encoder, self.head = nn.Linear(1, 6), nn.Linear(6, 6)
        self.exchange = Exchange(Ring, LightningAdapter(self), timeout=30) if use_exchange else None
        self.train_loaders, self.evaluation_loaders = train, evaluate
        self.lr, self.batch_size = 0.1, 3
        self.events: list[object] = []

    def configure_model(self) -> None:
        if self.device_mesh is not None and not hasattr(self.encoder, "unshard"):
            for layer in (self.encoder, self.head):
                fully_shard(
                    layer, mesh=self.device_mesh["data_parallel"], reshard_after_forward=True
                )

    def loader(self, name: str) -> DataLoader[int]:
        loader = LOADERS[name](self.batch_size)
        return (
            loader if self.exchange is None else even_steps(loader, self.exchange, mode="min_size")
        )

    def train_dataloader(self) -> list[DataLoader[int]]:
        return [self.loader(name) for name in self.train_loaders]

    def val_dataloader(self) -> list[DataLoader[int]]:
        return [self.loader(name) for name in self.evaluation_loaders]

    test_dataloader = predict_dataloader = val_dataloader

    def forward(self, samples: Tensor) -> Tensor:
        hidden = self.encoder(samples[:, None] / 17)
        if self.exchange is not None:
            hidden = self.exchange.shift(self.exchange.shift(hidden), offset=-1)
        trainer = self.trainer
        self.events.append((trainer.state.stage, trainer.global_step, samples.tolist()))
        loss: Tensor = self.head(hidden).square().mean()
        return loss

    def training_step(self, batch: list[Tensor]) -> Tensor:
        loss: Tensor = self(torch.cat(batch))
        optimizer: Any = self.optimizers()
        self.events.append((optimizer.param_groups[0]["lr"], self.trainer.is_last_batch))
        self.log("loss", loss)
        if not self.automatic_optimization:
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()
        return loss

    def validation_step(self, batch: Tensor, batch_idx: int, dataloader_idx: int = 0) -> None:
        self.events.append((dataloader_idx, batch_idx))
        self.log("val_loss", self(batch), sync_dist=True)

    test_step = validation_step

    def configure_optimizers(self) -> Any:
        steps = int(self.trainer.estimated_stepping_batches)
        self.events.append(steps)
        optimizer = torch.optim.SGD(self.parameters(), self.lr, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class ListLogger(Logger):
    name, version = "list", 0

    def __init__(self, events: list[object], folder: Path) -> None:
        self.events, self.folder = events, folder

    @property
    def save_dir(self) -> str:
        return str(self.folder)

    def log_metrics(self, metrics: Mapping[str, float], step: int | None = None) -> None:
        self.events += [(step, *item) for item in metrics.items()]

    def log_hyperparams(self, *_: Any, **__: Any) -> None:
        pass

    def finalize(self, status: str) -> None:
        self.events.append(status)


class Run:
    """One side of the comparison. It creates Trainers and collects what a user could observe."""

    def __init__(self, strategy: str, folder: Path, use_exchange: bool) -> None:
        self.strategy, self.folder, self.use_exchange = strategy, folder, use_exchange
        self.events: list[object] = []

    def model(self, **options: Any) -> Model:
        return Model(self.use_exchange, **options)

    def trainer_options(self) -> dict[str, Any]:
        options: dict[str, Any] = {
            "accelerator": "cpu",
            "max_epochs": 2,
            "default_root_dir": self.folder,
            "logger": ListLogger(self.events, self.folder),
            "log_every_n_steps": 1,
            "enable_progress_bar": False,
            "enable_model_summary": False,
        }
        if dist.is_initialized():
            size = dist.get_world_size()
            strategy: Any = "ddp"
            if self.strategy == "fsdp2":
                strategy = pl.strategies.ModelParallelStrategy(size, tensor_parallel_size=1)
            options |= {"devices": size, "plugins": [GroupEnvironment()], "strategy": strategy}
        return options

    def trainer(self, **overrides: Any) -> pl.Trainer:
        return pl.Trainer(**self.trainer_options() | overrides)

    def fit(self, model: Model, ckpt_path: Path | None = None, **options: Any) -> pl.Trainer:
        trainer = self.trainer(**options)
        trainer.fit(model, ckpt_path=ckpt_path)
        self.record(model)
        return trainer

    def record(self, model: Model) -> None:
        trainer = model.trainer
        if model.exchange is not None and trainer.world_size > 1:
            assert model.exchange.stats()["shift/exchanges"] > 0
        self.events += [*model.events, trainer.state.status, trainer.global_step]
        self.events += [trainer.num_training_batches, torch.rand(()).item()]
        self.events.append([type(callback).__name__ for callback in vars(trainer)["callbacks"]])
        self.events.append({name: w.tolist() for name, w in full_weights(model).items()})
        trainer.strategy.barrier()
        for path in sorted(self.folder.rglob("*.ckpt")):
            saved = torch.load(path / "meta.pt" if path.is_dir() else path, weights_only=False)
            self.events.append(f"{path}: {saved}".replace(str(self.folder), ""))
        trainer.strategy.barrier()


def samplers(run: Run) -> None:
    names = ("sequential", "shuffled", "short", "distributed", "weighted", "batch sampler")
    run.fit(run.model(train=names), accumulate_grad_batches=2, val_check_interval=0.5)
    run.fit(run.model(train=("stream",)), max_steps=3)


def loader_passed_to_fit(run: Run) -> None:
    model = run.model()
    run.trainer(limit_train_batches=0.7).fit(model, [model.loader("shuffled")])
    run.record(model)


def several_loaders(run: Run) -> None:
    model = run.model(train=("short", "shuffled"), evaluate=("sequential", "stream"))
    trainer = run.fit(model, reload_dataloaders_every_n_epochs=1)
    run.events.append(trainer.test(model, verbose=False))
    model.evaluation_loaders = ("distributed", "stream")
    run.events.append(trainer.predict(model))
    run.record(model)


def resume_in_mid_epoch(run: Run) -> None:
    names = ("resumable", "shuffled")
    checkpoint = callbacks.ModelCheckpoint(run.folder, "middle", every_n_train_steps=1)
    run.fit(run.model(train=names), callbacks=[checkpoint], max_steps=1)
    run.fit(run.model(train=names), run.folder / "middle.ckpt")


def lr_find(run: Run) -> None:
    model, trainer = run.model(), run.trainer(max_epochs=3, limit_val_batches=0)
    finder = Tuner(trainer).lr_find(model, min_lr=1e-3, num_training=5, update_attr=False)
    assert finder is not None
    model.lr = finder.suggestion(skip_begin=1) or pytest.fail("lr_find made no suggestion")
    run.events.append(finder.results)
    trainer.fit(model)
    run.record(model)


def scale_batch_size(run: Run) -> None:
    model, trainer = run.model(), run.trainer(max_epochs=1)
    run.events.append(Tuner(trainer).scale_batch_size(model, max_trials=2))
    trainer.fit(model)
    run.record(model)


def early_stopping(run: Run) -> None:
    callback = callbacks.EarlyStopping("val_loss", min_delta=10, patience=1)
    assert run.fit(run.model(), callbacks=[callback], max_epochs=9).current_epoch == 2


def weight_averaging(run: Run) -> None:
    if run.strategy == "fsdp2":
        with pytest.raises(AssertionError, match="FSDP does not support deepcopy"):
            run.fit(run.model(), callbacks=[callbacks.EMAWeightAveraging()])
        return
    run.fit(run.model(), callbacks=[callbacks.EMAWeightAveraging(decay=0.5)])
    run.fit(run.model(), callbacks=[callbacks.StochasticWeightAveraging(0.05, 1)])


def manual_optimization(run: Run) -> None:
    model = run.model()
    model.automatic_optimization = False
    run.fit(model)


def lightning_cli(run: Run) -> None:
    class CLI(LightningCLI):
        def instantiate_trainer(self, **_: Any) -> pl.Trainer:
            return super().instantiate_trainer(**run.trainer_options())

    # A checkpoint would store use_exchange as a hyperparameter.
    args = [f"--model.use_exchange={run.use_exchange}", "--trainer.enable_checkpointing=false"]
    with mock.patch.object(sys, "argv", ["train.py", *args]):
        cli = CLI(Model, seed_everything_default=1, run=False)
    cli.trainer.fit(cli.model)
    assert (run.folder / "config.yaml").exists()
    run.record(cli.model)


def interrupt_and_resume(run: Run, interrupt: Callable[[], object]) -> None:
    model = run.model()
    trigger = callbacks.LambdaCallback(on_train_batch_end=lambda *_: interrupt())
    saves = {"save_on_exception": True}
    savers = [
        callbacks.OnExceptionCheckpoint(run.folder),
        callbacks.ModelCheckpoint(run.folder, **saves),
    ]
    with pytest.raises((SystemExit, ZeroDivisionError)) as caught:
        run.fit(model, callbacks=[trigger, *savers])
    run.events.append(repr(caught.value))
    run.record(model)
    run.fit(run.model(), run.folder / "on_exception.ckpt", max_epochs=1)


def sigterm(run: Run) -> None:
    interrupt_and_resume(run, lambda: signal.raise_signal(signal.SIGTERM))


def exception(run: Run) -> None:
    def fail_on_all_ranks() -> None:
        if dist.is_initialized():
            dist.barrier()  # Otherwise a slower rank could raise PeerLost first.
        raise ZeroDivisionError

    interrupt_and_resume(run, fail_on_all_ranks)


Scenario = Callable[[Run], None]
SCENARIOS = [
    samplers,
    loader_passed_to_fit,
    several_loaders,
    resume_in_mid_epoch,
    lr_find,
    early_stopping,
    weight_averaging,
    manual_optimization,
    lightning_cli,
    sigterm,
    exception,
]


def compare(scenarios: list[Any], strategy: str, folder: Path) -> None:
    """Run several scenarios in the same processes, which pays Lightning's warm-up only once."""
    for scenario in scenarios:
        runs = [Run(strategy, folder / f"{scenario.__name__}-{x}", x) for x in (False, True)]
        for run in runs:
            pl.seed_everything(0, verbose=False)
            scenario(run)
        assert runs[1].events == runs[0].events, scenario.__name__


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
def test_trainer_is_unaffected_under_ddp(tmp_path: Path) -> None:
    compare(SCENARIOS, "ddp", tmp_path)


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=200)
def test_trainer_is_unaffected_under_fsdp2(tmp_path: Path) -> None:
    compare([lr_find, sigterm], "fsdp2", tmp_path)


@pytest.mark.matrix
@pytest.mark.parametrize("strategy", ["ddp", "fsdp2"])
@pytest.mark.ranks(2, 3, timeout=280)
def test_trainer_is_unaffected_in_all_scenarios(strategy: str, tmp_path: Path) -> None:
    compare(SCENARIOS, strategy, tmp_path)


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=100)
def test_trainer_is_unaffected_on_a_single_device(tmp_path: Path) -> None:
    """Lightning supports ``scale_batch_size`` only without a distributed strategy."""
    compare([scale_batch_size, lr_find, exception], "auto", tmp_path)


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(2, 3, timeout=100)
def test_fabric_setup_dataloaders_is_unaffected(world_size: int) -> None:
    def two_epochs(loader: DataLoader[int], sized: bool) -> list[object]:
        torch.manual_seed(0)
        return [sized and len(loader), *(batch.tolist() for _ in range(2) for batch in loader)]

    strategies: list[Any] = ["ddp"]
    fsdp2 = FabricModelParallel(lambda module, _: module, world_size, 1)
    strategies.append(fsdp2)
    for strategy in strategies:
        fabric = Fabric(
            accelerator="cpu", devices=world_size, strategy=strategy, plugins=GroupEnvironment()
        )
        fabric.launch()
        exchange = Exchange(Ring, FabricAdapter(fabric))
        setup: Any = fabric.setup_dataloaders
        for name, make in LOADERS.items():
            expected = two_epochs(setup(make(3)), name != "stream")
            wrapped_before = setup(even_steps(make(3), exchange, mode="min_size"))
            wrapped_after = even_steps(setup(make(3)), exchange, mode="min_size")
            for loader in (wrapped_before, wrapped_after):
                assert two_epochs(loader, name != "stream") == expected, name
