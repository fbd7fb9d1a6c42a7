"""Compares the recipes in "Resuming on any number of ranks" with a single process."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.fabric import FabricAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, global_batch_sampler
from collectives.nn import global_mean
from examples import resume
from tests.support import docs
from tests.support.lightning_runners import make_runtime

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

PAGE = "docs/howto/resuming.md"
DATASET = torch.linspace(-1, 1, 55)[:, None]


def single_process(dataset: Any) -> Tensor:
    torch.manual_seed(0)
    linear = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(linear.parameters(), lr=0.1, momentum=0.9)
    ring = Exchange(Ring, RawDDPAdapter(alone=True))
    sampler = global_batch_sampler(dataset, ring, batch_size=16, replicate=())
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for x in DataLoader(dataset, batch_sampler=sampler):
            optimizer.zero_grad()
            (linear(x) - x.sin()).square().mean().backward()
            optimizer.step()
    return linear.weight


def run_blocks(dataset: Any) -> dict[str, Any]:
    namespace: dict[str, Any] = {"dataset": dataset, "global_mean": global_mean}
    for language, code in docs.blocks(PAGE):
        if language == "python":
            exec(code, namespace)
    return namespace


@pytest.mark.slow
def test_script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("examples").symlink_to(docs.ROOT / "examples")
    for line in dict(docs.blocks(PAGE))["console"].splitlines():
        docs.run_command(line)
    weights = torch.load("checkpoints/epoch=2-step=12.ckpt")["state_dict"]
    torch.testing.assert_close(weights["linear.weight"], single_process(DATASET))


@pytest.mark.ranks(3)
def test_fewer_samples_than_ranks() -> None:
    dataset: Any = DATASET[:50]
    namespace = run_blocks(dataset)
    torch.manual_seed(0)
    changes = {"training_step": namespace["training_step"]}
    module = type("Module", (resume.Regression,), changes)()
    sampler = global_batch_sampler(
        dataset, module.ring, batch_size=16, replicate=(), allow_empty=True
    )
    loader = StatefulDataLoader(dataset, batch_sampler=sampler, collate_fn=namespace["collate"])
    module.train_dataloader = lambda: loader
    make_runtime("Trainer", max_epochs=3, use_distributed_sampler=True).fit(module)
    torch.testing.assert_close(module.linear.weight, single_process(dataset))


@pytest.mark.ranks(3)
def test_logging() -> None:
    dataset: Any = DATASET[:23]
    namespace = run_blocks(dataset)
    torch.manual_seed(0)
    changes = {"validation_step": namespace["validation_step"]}
    module = type("Module", (resume.Regression,), changes)()
    sampler = global_batch_sampler(dataset, module.ring, batch_size=16, replicate=(), shuffle=False)
    trainer = make_runtime("Trainer", use_distributed_sampler=True)
    (logged,) = trainer.validate(module, DataLoader(dataset, batch_sampler=sampler), verbose=False)
    expected = (module.linear(dataset) - dataset.sin()).square().mean()
    assert logged["val_loss"] == pytest.approx(expected.item())


class Regression(torch.nn.Linear):
    def __init__(self, ring: Exchange) -> None:
        torch.manual_seed(0)
        super().__init__(1, 1)
        self.ring = ring
        self.steps = 0

    def forward(self, x: Tensor) -> Tensor:
        if self.steps == 6 and self.ring.rank == 0:
            shutil.copy("last.ckpt", "stop.ckpt")
        self.steps += 1
        return global_mean((super().forward(x) - x.sin()).square().flatten(), self.ring)


@pytest.mark.ranks(3)
def test_fabric_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    fabric = make_runtime("Fabric")
    fabric.launch()
    ring = Exchange(Ring, FabricAdapter(fabric))
    dataset: Any = DATASET
    for path, steps in [(None, 12), ("stop.ckpt", 6)]:
        net = Regression(ring)
        model, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters(), 0.1, 0.9))
        sampler = global_batch_sampler(dataset, ring, batch_size=16, replicate=())
        loader = StatefulDataLoader(dataset, batch_sampler=sampler)
        docs.load_function(PAGE, "train")(fabric, model, optimizer, loader, ring, path)
        assert net.steps == steps
        torch.testing.assert_close(net.weight, single_process(dataset))
