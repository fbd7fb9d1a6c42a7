"""The documented ports of ``self.all_gather`` give the values and gradients of the original."""

from __future__ import annotations

import re
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from collectives import Exchange, Ring
from tests.support.docs import ROOT
from tests.support.lightning_runners import make_runtime


def read_ports() -> list[tuple[str, str]]:
    text = (ROOT / "docs/howto/porting.md").read_text("utf-8")
    return re.findall(r"^\| `(self\.all_gather\(.*?)` \| `(.*?)` \|", text, re.MULTILINE)


def evaluate(code: str, owner: Any, rank: int) -> tuple[Any, Tensor | None]:
    """Return the value of an expression, and the gradient of ``x`` for a loss of this rank."""
    x = (torch.arange(8.0).view(2, 4) + 10 * rank).requires_grad_()
    result = eval(code, {"self": owner, "torch": torch, "x": x, "loss": x.square().sum()})
    gathered = result["x"] if isinstance(result, dict) else result
    if gathered.requires_grad:
        weights = torch.arange(gathered.numel()) + rank
        (gathered.flatten() * weights).sum().backward()
    return result, x.grad


def check_ports(owner: Any, rank: int) -> None:
    ports = read_ports()
    assert len(ports) == 6
    for original, port in ports:
        actual, expected = evaluate(port, owner, rank), evaluate(original, owner, rank)
        # Lightning converts a Python integer to int32.
        torch.testing.assert_close(actual, expected, check_dtype="len(x)" not in port)


class Model(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.ring = Exchange(Ring, LightningAdapter(self))

    def training_step(self, batch: list[Tensor]) -> Tensor:
        check_ports(self, self.global_rank)
        loss: Tensor = self.layer(batch[0]).sum()
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.sample("ranks=3-Fabric")
@pytest.mark.ranks(1, 3)
@pytest.mark.filterwarnings("ignore:torch.distributed.nn.functional:FutureWarning")
@pytest.mark.parametrize("kind", ["Trainer", "Fabric"])
def test_ports_match_the_original(kind: str, rank: int) -> None:
    runtime = make_runtime(kind)
    if kind == "Trainer":
        runtime.fit(Model(), DataLoader(TensorDataset(torch.ones(1, 1))))
        assert runtime.global_step > 0
    else:
        runtime.launch()
        ring = Exchange(Ring, FabricAdapter(runtime))
        check_ports(SimpleNamespace(all_gather=runtime.all_gather, ring=ring), rank)


def test_only_our_gather_adds_the_dimension_on_one_device() -> None:
    fabric = Fabric(accelerator="cpu", devices=1)
    x = torch.randn(2, 4)
    torch.testing.assert_close(fabric.all_gather(x), x)
    with Exchange(Ring, FabricAdapter(fabric)) as ring:
        torch.testing.assert_close(ring.all_gather(x[None]), x[None])
