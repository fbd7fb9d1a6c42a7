"""Tests topologies, losses and Exchanges as hyperparameters and in configuration files."""

from __future__ import annotations

import pickle
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.core import saving
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from torch import Tensor
from torch import distributed as dist
from torch.testing import assert_close
from torch.utils.data import DataLoader

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter, RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Exchange,
    Graph,
    Mesh,
    Ring,
    Schedule,
    independent_replicas,
    read_checkpoint,
    restore_pickled,
)
from collectives.errors import ArgumentError
from collectives.nn import ClipLoss, SigLipLoss
from collectives.topology import Topology
from tests.stored.models import TOPOLOGIES
from tests.support import docs
from tests.support.lightning_runners import make_runtime

pytestmark = [
    pytest.mark.filterwarnings("ignore:Attribute .* is an instance of `nn.Module`"),
    pytest.mark.filterwarnings("ignore:Checkpoint directory .* exists"),
    pytest.mark.filterwarnings("ignore:.*smaller than the logging interval"),
]

BATCH = torch.arange(12.0, dtype=torch.float64).view(6, 2).sin()
QUIET: dict[str, Any] = {
    "accelerator": "cpu",
    "enable_progress_bar": False,
    "enable_model_summary": False,
}
ARGUMENTS: dict[str, Any] = {
    **TOPOLOGIES,
    "fitted_ring": Ring(periodic=False),
    "fitted_mesh": Mesh((-1, 2), axes=("data", "expert")),
    "complete": Graph.complete(3),
    "clip": ClipLoss(symmetric=False),
    "siglip": SigLipLoss(),
}


class Model(pl.LightningModule):
    """Trains on the same global batch with any number of ranks that divides six."""

    def __init__(self, topology: Topology = Ring(), extra: Any = None) -> None:  # noqa: ARG002, B008
        super().__init__()
        self.save_hyperparameters()
        self.weight = torch.nn.Parameter(torch.eye(2, dtype=torch.float64))
        self.exchange = Exchange(topology, LightningAdapter(self))

    def train_dataloader(self) -> DataLoader[Tensor]:
        batches: Any = [BATCH]
        return DataLoader(batches, batch_size=None)

    def training_step(self, batch: Tensor) -> Tensor:
        local = batch.chunk(self.exchange.size)[self.exchange.rank]
        features = self.exchange.all_gather(local @ self.weight)
        return (features @ features.T).tanh().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.5, momentum=0.9)


class Replicas(Model):
    def __init__(self, topology: Topology, extra: Any) -> None:
        super().__init__(topology, extra)
        independent_replicas(self, self.exchange)


def expected_weight(steps: int) -> Tensor:
    weight = torch.nn.Parameter(torch.eye(2, dtype=torch.float64))
    optimizer = torch.optim.SGD([weight], lr=0.5, momentum=0.9)
    for _ in range(steps):
        optimizer.zero_grad()
        features = BATCH @ weight
        (features @ features.T).tanh().mean().backward()
        optimizer.step()
    return weight


def load_in_every_way(path: Path) -> list[Any]:
    """Return the ``extra`` hyperparameter according to each loader, with default arguments."""
    checkpoints = [torch.load(path), Fabric(accelerator="cpu").load(path), *read_checkpoint(path)]
    extras = [checkpoint["hyper_parameters"]["extra"] for checkpoint in checkpoints]
    return [*extras, Model.load_from_checkpoint(path).hparams["extra"]]


def train_and_resume(directory: Path, extra: Any, logger: Any = CSVLogger) -> Path:
    path = directory / "last.ckpt"
    for epochs, resume in ((1, None), (2, path)):
        model = Model(extra=extra)
        trainer = pl.Trainer(
            max_epochs=epochs, logger=logger(directory), enable_checkpointing=False, **QUIET
        )
        trainer.fit(model, ckpt_path=resume)
        trainer.save_checkpoint(path)
        assert_close(model.weight, expected_weight(epochs))
    return path


@pytest.mark.slow
@pytest.mark.parametrize("has_omegaconf", [True, False])
@pytest.mark.parametrize("logger", [CSVLogger, TensorBoardLogger])
def test_topologies_and_losses_as_hyperparameters(
    logger: Any, has_omegaconf: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saving, "_OMEGACONF_AVAILABLE", has_omegaconf)
    for name, argument in ARGUMENTS.items():
        for loaded in load_in_every_way(train_and_resume(tmp_path / name, argument, logger)):
            assert repr(loaded) == repr(argument)
            if isinstance(argument, torch.nn.Module):
                assert loaded(BATCH, BATCH, 2.0) == argument(BATCH, BATCH, 2.0)
            else:
                assert {loaded} == {argument}
    text = (tmp_path / "fitted_mesh/lightning_logs/version_0/hparams.yaml").read_text()
    assert "collectives.topology.mesh.Mesh" in text
    assert "shape: !!python/tuple\n  - -1\n  - 2\n" in text


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["raw", "fabric", "lightning"])
def test_exchanges_and_adapters_as_hyperparameters(kind: str, tmp_path: Path) -> None:
    adapter = {
        "raw": RawDDPAdapter(device="cpu"),
        "fabric": FabricAdapter(Fabric(accelerator="cpu")),
        "lightning": LightningAdapter(pl.Trainer(logger=False, **QUIET)),
    }[kind]
    exchange = Exchange(Mesh((-1,)), adapter, timeout=7)
    path = train_and_resume(tmp_path, [adapter, exchange, ClipLoss(exchange)])
    for loaded_adapter, loaded_exchange, loss in load_in_every_way(path):
        assert type(loaded_adapter) is type(adapter)
        assert repr(loaded_exchange) == repr(exchange)
        assert loaded_exchange.topology == Mesh((1,))
        assert loss(BATCH, BATCH, 2.0) == ClipLoss()(BATCH, BATCH, 2.0)


class Ignoring(Model):
    def __init__(self, extra: Any) -> None:  # noqa: ARG002
        pl.LightningModule.__init__(self)
        self.save_hyperparameters(ignore="extra")
        self.weight = torch.nn.Parameter(torch.eye(2, dtype=torch.float64))
        self.exchange = Exchange(Ring(), LightningAdapter(self))


@pytest.mark.parametrize("kind", ["exchange", "adapter", "losses"])
def test_unloadable_exchange_fails_before_the_first_step(kind: str, tmp_path: Path) -> None:
    exchange = Exchange(partial(Ring), RawDDPAdapter())
    adapter = RawDDPAdapter(partial(dist.new_group))
    extra = {"exchange": exchange, "adapter": adapter, "losses": [ClipLoss(exchange)]}[kind]
    options = {"logger": False, "enable_checkpointing": False, **QUIET}
    trainer = pl.Trainer(max_epochs=1, **options)
    with pytest.raises(ArgumentError, match=r"'extra' contains .*a function.*\(ignore='extra'\)"):
        trainer.fit(Model(extra=extra))
    assert trainer.global_step == 0

    trainer = pl.Trainer(max_epochs=1, **options)
    trainer.fit(Ignoring(extra))
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    loaded = Ignoring.load_from_checkpoint(tmp_path / "last.ckpt", extra=extra)
    assert_close(loaded.weight, expected_weight(1))


def test_unloadable_exchange_in_a_datamodule() -> None:
    class Data(pl.LightningDataModule):
        def __init__(self, exchange: Exchange) -> None:  # noqa: ARG002
            super().__init__()
            self.save_hyperparameters()

        train_dataloader = Model.train_dataloader

    trainer = pl.Trainer(max_epochs=1, logger=False, enable_checkpointing=False, **QUIET)
    with pytest.raises(ArgumentError, match="'exchange' contains Exchange"):
        trainer.fit(Model(), datamodule=Data(Exchange(Graph.exponential, RawDDPAdapter())))


@pytest.mark.ranks(2)
def test_losses_with_a_group_as_hyperparameters(tmp_path: Path) -> None:
    mesh = torch.distributed.device_mesh.init_device_mesh("cpu", (2,))
    losses = [
        ClipLoss(group=dist.group.WORLD),
        ClipLoss(group=dist.new_group([0, 1])),
        ClipLoss(Exchange.from_device_mesh(mesh)),
    ]
    path = tmp_path / "last.ckpt"
    for epochs, resume in ((1, None), (2, path)):
        model = Model(extra=losses)
        trainer = make_runtime("Trainer", max_epochs=epochs)
        trainer.fit(model, ckpt_path=resume)
        trainer.save_checkpoint(path)
        assert_close(model.weight, expected_weight(epochs))


@pytest.mark.slow
def test_spawned_ranks_with_a_rank_local_strategy(tmp_path: Path) -> None:
    path = tmp_path / "last.ckpt"
    for epochs, resume in ((1, None), (2, path)):
        trainer = pl.Trainer(
            max_epochs=epochs,
            devices=2,
            strategy=RankLocalStrategy(start_method="spawn"),
            use_distributed_sampler=False,
            logger=CSVLogger(tmp_path),
            callbacks=pl.callbacks.ModelCheckpoint(
                tmp_path, filename="last", enable_version_counter=False
            ),
            **QUIET,
        )
        trainer.fit(Replicas(Mesh((-1,)), extra=ARGUMENTS), ckpt_path=resume)
    for checkpoint in read_checkpoint(path):
        assert checkpoint["global_step"] == 2
        assert checkpoint["hyper_parameters"]["topology"] == Mesh((-1,))
        assert repr(checkpoint["hyper_parameters"]["extra"]) == repr(ARGUMENTS)


class Call:
    """Pickles as a call to ``restore_pickled``."""

    def __reduce__(self) -> tuple[Any, ...]:
        return restore_pickled, ("before_forward",)


@pytest.mark.parametrize("value", [Call(), Exchange(partial(Ring), RawDDPAdapter())])
def test_hooks_and_functions_still_need_trust(value: object, tmp_path: Path) -> None:
    torch.save(value, tmp_path / "file.pt")
    assert callable(torch.load(tmp_path / "file.pt", weights_only=False))
    with pytest.raises(pickle.UnpicklingError, match="weights_only"):
        torch.load(tmp_path / "file.pt")


# ---- configuration files -------------------------------------------------------------------------


class RingModel(Model):
    def __init__(self, topology: Ring) -> None:
        super().__init__(topology)


class MeshModel(Model):
    def __init__(self, topology: Mesh) -> None:
        super().__init__(topology)


@pytest.mark.parametrize(
    ("model", "text", "expected"),
    [
        (Model, None, Ring()),
        (Model, "collectives.Ring", Ring()),
        (RingModel, "{periodic: false}", Ring(periodic=False)),
        (RingModel, "{class_path: collectives.Ring, init_args: {size: 3}}", Ring(3)),
        (
            MeshModel,
            "{shape: [-1, 2], axes: [y, x], periodic: {x: true}}",
            Mesh((-1, 2), axes=("y", "x"), periodic=(False, True)),
        ),
        (
            Model,
            "{class_path: collectives.Graph, init_args: {size: 2, edges: [[0, 1]], weights: [1]}}",
            Graph(2, [(0, 1)], [1.0]),
        ),
        (
            Model,
            "{class_path: collectives.Schedule.one_peer_exponential, init_args: {size: 2}}",
            Schedule.one_peer_exponential(2),
        ),
    ],
)
@pytest.mark.slow
def test_cli_parses_topologies(
    model: Any, text: str | None, expected: Topology, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.argv", ["train.py"])
    arguments = [] if text is None else [f"--model.topology={text}"]
    defaults = {"logger": False, **QUIET}
    cli = LightningCLI(
        model, args=arguments, run=False, seed_everything_default=False, trainer_defaults=defaults
    )
    assert cli.model.exchange._endpoint.settings.topology == expected


@pytest.mark.slow
def test_cli_appends_to_periodic(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["train.py"])
    arguments = [
        "--model.topology={shape: [-1, 2], periodic: [false]}",
        "--model.topology.periodic+=true",
    ]
    defaults = {"logger": False, **QUIET}
    cli = LightningCLI(
        MeshModel,
        args=arguments,
        run=False,
        seed_everything_default=False,
        trainer_defaults=defaults,
    )
    assert cli.model.exchange._endpoint.settings.topology == Mesh((-1, 2), periodic=(False, True))


SCRIPT = """
from lightning.pytorch.cli import LightningCLI
from tests.adapters.test_configuration import MeshModel

if __name__ == "__main__":
    LightningCLI(MeshModel)
"""
CONFIG = """
trainer:
  accelerator: cpu
  devices: 3
  strategy: ddp
  max_epochs: 1
  use_distributed_sampler: false
model:
  topology:
    class_path: collectives.Mesh
    init_args:
      shape: [-1]
      axes: [data]
"""


@pytest.mark.slow
def test_cli_resumes_on_another_number_of_ranks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    Path("config.yaml").write_text(CONFIG)
    docs.run_command("python train.py fit --config config.yaml")
    (first,) = Path("lightning_logs/version_0/checkpoints").iterdir()
    docs.run_command(
        "python train.py fit --config lightning_logs/version_0/config.yaml"
        f" --ckpt_path {first} --trainer.devices 2 --trainer.max_epochs 3"
    )
    (second,) = Path("lightning_logs/version_1/checkpoints").iterdir()
    model = MeshModel.load_from_checkpoint(second)
    assert model.exchange.topology == Mesh((1,), axes=("data",))
    assert_close(model.weight, expected_weight(3))


def test_arguments_from_omegaconf() -> None:
    """Hydra's ``instantiate`` passes OmegaConf's containers instead of lists and dicts."""
    create = pytest.importorskip("omegaconf").OmegaConf.create
    mesh = Mesh(**create("{shape: [-1, 2], axes: [y, x], periodic: {x: true}}"))
    assert repr(mesh) == "Mesh((-1, 2), axes=('y', 'x'), periodic=(False, True))"
    graph = Graph(**create("{size: 2, edges: [[0, 1]], weights: [0.5]}"))
    assert repr(graph) == "Graph(2, ((0, 1),), (0.5,), (1.0, 0.5))"
