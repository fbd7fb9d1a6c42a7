"""Checks which gathers compile with ``fullgraph=True``, as ``docs/alternatives.md`` claims."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import Tensor
from torch._dynamo.exc import Unsupported

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, functional
from collectives.errors import ExchangeMismatch
from tests.support.lightning_runners import make_runtime

pytestmark = [pytest.mark.slow, pytest.mark.ranks(2, timeout=120)]


def check_gather(gather: Callable[[Tensor], Any], rank: int, *, fullgraph: bool) -> None:
    """Compile a gather, and check its values and its gradient."""
    torch.compiler.reset()
    compiled = torch.compile(lambda x: gather(2 * x), fullgraph=fullgraph, backend="aot_eager")
    x = torch.full((2,), float(rank), requires_grad=True)
    gathered = compiled(x)
    gathered.sum().backward()
    assert gathered.flatten().tolist() == [0, 0, 2, 2]
    torch.testing.assert_close(x.grad, torch.full((2,), 4.0))


def test_functional_gather_compiles_and_then_needs_equal_sizes(rank: int) -> None:
    check_gather(functional.all_gather, rank, fullgraph=True)
    compiled = torch.compile(functional.all_gather, fullgraph=True, backend="aot_eager")
    with pytest.raises(ExchangeMismatch, match="shape"):
        compiled(torch.ones(2 + rank))


def test_gather_of_an_exchange_needs_known_shapes(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    check_gather(lambda x: ring.all_gather(x, shapes="same"), rank, fullgraph=True)
    check_gather(ring.all_gather, rank, fullgraph=False)
    with pytest.raises(Unsupported):
        check_gather(ring.all_gather, rank, fullgraph=True)


@pytest.mark.filterwarnings("ignore")  # torch deprecates the function that Lightning calls.
def test_gather_of_lightning_breaks_the_graph(rank: int) -> None:
    module = LightningModule()
    module.trainer = make_runtime("Trainer")

    def gather(x: Tensor) -> Any:
        return module.all_gather(x, sync_grads=True)

    check_gather(gather, rank, fullgraph=False)
    with pytest.raises(Unsupported):
        check_gather(gather, rank, fullgraph=True)
