"""A job that reads its rank before there is a process group must not train on multiple ranks."""

from __future__ import annotations

import copy
import inspect
import io
import multiprocessing
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning import Fabric, LightningModule, Trainer
from torch import Tensor, nn
from torch.multiprocessing.spawn import ProcessRaisedException
from torch.utils.data import DataLoader

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring, distributed_sampler
from collectives.errors import ContextError
from tests.support.fake_world import fake_world
from tests.support.lightning_runners import make_runtime

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")
TOO_EARLY = r"test_early_reads.py:\d+ used an Exchange's rank.*from setup\(\) or train_"
BUILT_EARLY = r"test_early_reads.py:\d+ used .*Construct a new model.*load_from_checkpoint"
CALLED_EARLY = r"test_early_reads.py:\d+ used .*the Trainer itself calls train_dataloader\(\)"
QUIET: dict[str, Any] = {
    "accelerator": "cpu",
    "max_epochs": 1,
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "use_distributed_sampler": False,
}
SAMPLES: Any = torch.arange(6.0)


def by_sampler(ring: Exchange) -> DataLoader[Tensor]:
    sampler = distributed_sampler(SAMPLES, ring, replicate=(), shuffle=False)
    return DataLoader(SAMPLES, batch_size=6, sampler=sampler)


def by_rank(ring: Exchange) -> DataLoader[Tensor]:
    return DataLoader(SAMPLES[ring.rank :: ring.size], batch_size=6)


class Model(LightningModule):
    """Splits the samples in one of its hooks, and never makes an exchange."""

    def __init__(self, hook: str, split: Callable[[Exchange], Any] = by_rank, **options: Any):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(()))
        self.ring = Exchange(Ring, LightningAdapter(self, **options))
        self.hook = hook
        self.split = split
        self.seen: list[float] = []
        self.enter("__init__")

    def enter(self, hook: str) -> None:
        if hook == self.hook:
            self.loader = self.split(self.ring)

    def setup(self, stage: str) -> None:  # noqa: ARG002
        self.enter("setup")

    def configure_model(self) -> None:
        if not hasattr(self, "loader"):
            self.enter("configure_model")

    def train_dataloader(self) -> Any:
        self.enter("train_dataloader")
        return self.loader

    def forward(self, x: Tensor) -> Tensor:
        return self.weight * x

    def training_step(self, x: Tensor) -> Any:
        self.seen = x.tolist()
        return self(x).mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 1.0)


def start_group(rank: int, size: int, directory: Path) -> None:
    dist.init_process_group("gloo", f"file://{directory}/store", rank=rank, world_size=size)


def leave_group() -> None:
    dist.barrier()
    dist.destroy_process_group()


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=120)
def test_trainer(rank: int, tmp_path: Path) -> None:
    leave_group()
    early = [Model("__init__", by_sampler), Model("__init__"), Model("configure_model")]
    repeated = [Model("setup"), Model("train_dataloader", by_sampler)]
    for model in (*early, *repeated):
        Trainer(devices=1, **QUIET).fit(model)
        assert model.weight == -2.5
    early += [copy.deepcopy(early[0]), pickle.loads(pickle.dumps(early[0]))]
    unused = Model("__init__")
    fixed = [Model(hook) for hook in ("setup", "configure_model", "train_dataloader")]

    start_group(rank, 3, tmp_path)
    for model in early:
        message = BUILT_EARLY if model.hook == "configure_model" else TOO_EARLY
        with pytest.raises(ContextError, match=message):
            make_runtime("Trainer").fit(model)
        assert model.weight == -2.5
    for model in (*repeated, *fixed):
        nn.init.zeros_(model.weight)
        make_runtime("Trainer", max_epochs=1).fit(model)
        assert model.seen == [rank, rank + 3]
        assert model.weight.item() == pytest.approx(-2.5)
    if rank == 0:  # The values are right for a rank that evaluates alone.
        assert len(Trainer(devices=1, **QUIET).predict(unused, unused.loader) or []) == 1


class Rebuilt(Model):
    """Splits the samples again whenever Lightning calls ``configure_model``."""

    def configure_model(self):
        self.enter("configure_model")


class FineTuned(Model):
    """Loads a checkpoint's weights once the process group exists, as the guide recommends."""

    def on_fit_start(self):
        self.load_state_dict(load(Model, self.directory).state_dict())


class Cached(Model):
    def train_dataloader(self):
        if not hasattr(self, "loader"):
            self.enter("train_dataloader")
        return self.loader


class Validated(Model):
    """Its validation loader reads the rank on the same line as its training loader."""

    def val_dataloader(self):
        return self.split(self.ring)

    def validation_step(self, x):
        self.validated = x.tolist()


class Counted(Model):
    def __init__(self, hook):
        super().__init__(hook)
        self.num_samples = len(self.train_dataloader().dataset)


def peeked(model):
    assert next(iter(model.train_dataloader())).tolist() == SAMPLES.tolist()
    return model


def load(kind, directory):
    path = directory / "weights.ckpt"
    return kind.load_from_checkpoint(path, hook="configure_model")


def save_weights(directory):
    directory.mkdir()
    trainer = Trainer(devices=1, **QUIET)
    trainer.strategy.connect(Model(""))
    trainer.save_checkpoint(directory / "weights.ckpt", weights_only=True)
    return directory


def assert_fits_like_a_single_process(model, rank):
    make_runtime("Trainer", max_epochs=1, num_sanity_val_steps=1).fit(model)
    assert model.seen == [rank, rank + 3]
    assert model.weight.item() == pytest.approx(-2.5)


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=120)
def test_trainer_repeats_an_early_hook(rank, tmp_path):
    leave_group()
    models = [
        load(Rebuilt, save_weights(tmp_path / str(rank))),
        peeked(Model("train_dataloader")),
        peeked(Model("train_dataloader", by_sampler)),
        peeked(Validated("train_dataloader")),
        Model("setup"),
    ]
    models[3].val_dataloader()
    models[4].setup("fit")
    models += [pickle.loads(pickle.dumps(model)) for model in models]  # As with ddp_spawn.

    start_group(rank, 3, tmp_path)
    for model in models:
        assert_fits_like_a_single_process(model, rank)
    assert models[3].validated == [rank, rank + 3]


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=120)
def test_early_hook_whose_result_is_kept(rank, tmp_path):
    leave_group()
    directory = save_weights(tmp_path / str(rank))
    built = load(Model, directory)
    cached = peeked(Cached("train_dataloader"))
    passed = peeked(Validated("train_dataloader"))
    evaluated = peeked(Validated("train_dataloader"))
    cases = [
        (built, None, BUILT_EARLY),
        (pickle.loads(pickle.dumps(built)), None, BUILT_EARLY),
        (cached, None, CALLED_EARLY),
        (pickle.loads(pickle.dumps(cached)), None, CALLED_EARLY),
        (passed, passed.loader, CALLED_EARLY),
        (Counted("train_dataloader"), None, TOO_EARLY),
    ]
    fine_tuned = FineTuned("configure_model")
    fine_tuned.directory = directory
    nn.init.ones_(fine_tuned.weight)  # The checkpoint's weight is 0.
    fixed = [Model("configure_model"), Cached("train_dataloader"), fine_tuned]

    start_group(rank, 3, tmp_path)
    for model, loader, message in cases:
        with pytest.raises(ContextError, match=message):
            make_runtime("Trainer", max_epochs=1).fit(model, loader)
        assert model.weight == 0
    with pytest.raises(ContextError, match=CALLED_EARLY):
        make_runtime("Trainer").validate(evaluated, evaluated.loader)
    for model in fixed:
        assert_fits_like_a_single_process(model, rank)


def test_early_hook_without_a_trainer():
    model = peeked(Model("train_dataloader"))
    with fake_world(1, 3), pytest.raises(ContextError, match=CALLED_EARLY):
        model.to("cpu")


def test_inspecting_an_exchange_is_not_a_read():
    model = Model("")
    assert dict(inspect.getmembers(model.ring))["size"] == 1
    with fake_world(1, 3):
        assert model.to("cpu").ring.size == 3


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_fabric_setup(rank: int, tmp_path: Path) -> None:
    leave_group()
    early = Model("__init__", by_sampler)
    alone = Model("__init__", alone=True)
    start_group(rank, 2, tmp_path)
    fabric = make_runtime("Fabric")
    fabric.launch()
    for setup in (fabric.setup, fabric.setup_module):
        with pytest.raises(ContextError, match=TOO_EARLY):
            setup(early)
    fabric.setup(alone)
    fixed = fabric.setup(Model("__init__", by_sampler))
    assert next(iter(fixed.loader)).tolist() == [rank, rank + 2, rank + 4]


def do_nothing(_fabric: Fabric) -> None:
    pass


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("kind", ["module", "Trainer", "Fabric"])
@pytest.mark.ranks(1, backend=None, timeout=120)
def test_ranks_that_lightning_starts(kind: str) -> None:
    run: Callable[[], object]
    if kind == "Fabric":
        fabric = Fabric(accelerator="cpu", devices=2, strategy="ddp_fork")
        by_rank(Exchange(Ring, FabricAdapter(fabric)))
        run = lambda: fabric.launch(do_nothing)  # noqa: E731
    else:
        trainer = Trainer(devices=2, strategy="ddp_fork", **QUIET)
        model = Model("__init__" if kind == "module" else "")
        if kind == "Trainer":
            model.loader = by_sampler(Exchange(Ring, LightningAdapter(trainer)))
        run = lambda: trainer.fit(model)  # noqa: E731
    with pytest.raises(ProcessRaisedException, match=TOO_EARLY):
        run()


def test_forward_pass_may_read_the_ranks_early() -> None:
    class Scaled(Model):
        def forward(self, x: Tensor) -> Tensor:
            return x * self.ring.size

    model = Scaled("")
    assert model(torch.ones(())) == 1
    with fake_world(1, 3):
        assert model.to("cpu")(torch.ones(())) == 3


def test_step_may_read_the_ranks_early() -> None:
    class Offset(Model):
        def training_step(self, x: Tensor) -> Any:
            return x + self.ring.rank

    model = Offset("")
    assert model.training_step(torch.ones(())) == 1
    with fake_world(1, 3):
        assert model.to("cpu").training_step(torch.ones(())) == 2


def test_another_program_may_load_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    saved = pickle.dumps(Model("__init__"))
    with fake_world(1, 3):
        with pytest.raises(ContextError, match=TOO_EARLY):
            pickle.loads(saved).to("cpu")
        monkeypatch.setattr(multiprocessing.current_process(), "authkey", b"another program")
        assert pickle.loads(saved).to("cpu").ring.size == 3


@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_single_process_may_use_and_export_the_model() -> None:
    model = Model("__init__")
    assert model.to(torch.float64) is model
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    loaded = torch.load(file, weights_only=False)
    assert loaded.to(torch.float32) is loaded
    assert model.weight.dtype == torch.float64
    assert torch.export.export(loaded, (SAMPLES,)).module()(SAMPLES).tolist() == [0] * 6
