"""Runs the examples of the evaluation guide on real ranks, against plain torch in one process."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring
from tests.support import docs
from tests.support.lightning_runners import make_runtime

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")

PAGE = "docs/howto/evaluation.md"

# Neither 2 nor 3 ranks divide 7 samples, and the sampler's padding would change the AUROC.
LABELS = torch.tensor([1, 0, 0, 1, 1, 0, 1])
BEST_SCORES = torch.tensor([-3.0, 0.5, -1.0, 1.0, 2.0, -2.0, 3.0])
X = torch.stack([-BEST_SCORES, BEST_SCORES, torch.arange(7.0)], dim=1)


def load_example(name: str) -> Any:
    namespace: dict[str, Any] = {}
    for language, code in docs.blocks(PAGE):
        if language == "python":
            exec(code, namespace)
    return namespace[name]


def make_loader() -> DataLoader[Any]:
    samples: Any = [{"x": x, "label": label} for x, label in zip(X, LABELS, strict=True)]
    return DataLoader(samples, batch_size=2)


def auroc(scores: Tensor) -> Tensor:
    is_ordered = scores[LABELS == 1, None] > scores[LABELS == 0]
    return is_ordered.float().mean()


class Foreign(lightning.LightningModule):
    """A module without an Exchange, whose score in epoch ``i`` is feature ``i``."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = torch.nn.Parameter(torch.ones(()))

    def forward(self, x: Tensor) -> Tensor:
        return self.scale * x[:, self.current_epoch]

    def training_step(self, batch: dict[str, Tensor]) -> Tensor:
        return self.forward(batch["x"]).sum()

    def predict_step(self, batch: dict[str, Tensor]) -> Tensor:
        return self.forward(batch["x"])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0)


class Scored(Foreign):
    def on_validation_epoch_start(self) -> None:
        self.outputs: list[tuple[Tensor, Tensor]] = []

    def validation_step(self, batch: dict[str, Tensor]) -> None:
        self.outputs.append((self(batch["x"]), batch["label"]))


@pytest.mark.slow
def test_opening_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copy(docs.ROOT / "examples/validate.py", tmp_path)
    expected = "['0.png', '1.png', '2.png', '3.png', '4.png'] torch.Size([5, 3])\n"
    assert expected in docs.run_command("python validate.py")


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(1, 2, 3, timeout=60)
def test_metric_of_one_rank_selects_the_checkpoint(tmp_path: Path) -> None:
    hook = load_example("on_validation_epoch_end")
    model = type("Model", (Scored,), {"on_validation_epoch_end": hook})()
    model.ring = Exchange(Ring, LightningAdapter(model))
    checkpoint = ModelCheckpoint(monitor="auroc", mode="max")
    trainer = make_runtime(
        "Trainer",
        callbacks=[checkpoint],
        max_epochs=3,
        num_sanity_val_steps=1,
        use_distributed_sampler=True,
        enable_checkpointing=True,
        default_root_dir=tmp_path,
    )
    trainer.fit(model, make_loader(), make_loader())
    expected = torch.stack([auroc(scores) for scores in X.T])
    torch.testing.assert_close(trainer.callback_metrics["auroc"], expected[-1])
    torch.testing.assert_close(checkpoint.best_model_score, expected.max())
    assert torch.load(checkpoint.best_model_path)["epoch"] == expected.argmax() == 1


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(1, 2, 3, timeout=60)
def test_module_without_an_exchange() -> None:
    predict = load_example("predict_with_trainer")
    trainer = make_runtime("Trainer", use_distributed_sampler=True)
    for _ in range(2):
        assert torch.equal(predict(trainer, Foreign(), make_loader()), X[:, 0])


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(1, 2, 3, timeout=60)
def test_fabric() -> None:
    predict = load_example("predict_with_fabric")
    fabric = make_runtime("Fabric")
    fabric.launch()
    layer = torch.nn.Linear(3, 2)
    model = fabric.setup(torch.nn.Sequential(layer, torch.nn.Dropout()))
    for _ in range(2):
        torch.testing.assert_close(predict(fabric, model, make_loader()), layer(X))
