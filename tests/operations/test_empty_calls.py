"""A call with nothing to send is still compared, and works if it's empty on every rank.

``test_mismatches.py`` gives one rank an empty value in every operation.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import lightning
import pytest
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ExchangeError
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.lightning_runners import make_runtime


def empty_calls(ring: Exchange, x: Tensor) -> tuple[Tensor, list[Any]]:
    """Surround a shift with calls that have nothing to send. Returns all of their results."""
    trees: list[Any] = [
        ring.all_reduce({}),
        ring.all_gather({"a": None}, shapes="same"),
        ring.reduce_scatter({}),
        ring.all_to_all({}, shapes="same"),
        ring.broadcast({"a": {}}, 0, shapes="same"),
        ring.shift(None),
        ring.neighbor_all_reduce({}),
    ]
    shifted, nothing = ring.exchange(to_left=None, to_right=x.sin())
    y = ring.halo_exchange(shifted, {0: "ring"}, width=0, mode="circular")
    return y, [*trees, nothing, ring.all_reduce({})]


EMPTY_RESULTS: list[Any] = [{}, {"a": None}, {}, {}, {"a": {}}, None, {}, None, {}]


def empty_sequences(ring: Exchange) -> tuple[Any, Any]:
    return ring.reduce_scatter([]), ring.all_to_all((), shapes="same")


def check_empty_calls(ring: Exchange, function: Any) -> None:
    for _ in range(2):
        x = torch.full((2,), float(ring.rank), device=ring.device, requires_grad=True)
        y, trees = function(ring, x)
        ring.join(y.sum()).backward()
        assert trees == EMPTY_RESULTS
        torch.testing.assert_close(y, torch.full_like(x, (ring.rank - 1) % ring.size).sin())
        torch.testing.assert_close(x.grad, x.cos())


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_every_rank_may_pass_an_empty_pytree(size: int) -> None:
    def checkpointed(ring: Exchange, x: Tensor) -> Any:
        return checkpoint(empty_calls, ring, x, use_reentrant=False)

    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        check_empty_calls(ring, empty_calls)
        check_empty_calls(ring, checkpointed)
        assert ring.all_reduce({}, async_op=True).wait() == {}
        assert ring.shift({}, async_op=True).wait() == {}
        assert len(list(ring.ring_pass(None))) == size
        assert empty_sequences(ring) == ([], ())

    simulate(size, program)


@pytest.mark.sample("ranks=2-compiled0")
@pytest.mark.parametrize("compiled", [[0], [0, 1, 2]])
@pytest.mark.ranks(2, 3)
def test_empty_calls_compile_into_one_graph(compiled: list[int], rank: int) -> None:
    wrap = partial(torch.compile, backend="aot_eager", fullgraph=True, disable=rank not in compiled)
    ring = Exchange(Ring, RawDDPAdapter())
    check_empty_calls(ring, wrap(empty_calls))
    assert wrap(empty_sequences)(ring) == ([], ())


@pytest.mark.filterwarnings("ignore:The CUDA Graph is empty")
@accelerator.ranks(2)
def test_empty_calls_in_a_cuda_graph(rank: int) -> None:
    check_empty_calls(Exchange(Ring, RawDDPAdapter()), empty_calls)
    ring = Exchange(Ring, RawDDPAdapter(), verify=False)
    torch.cuda.synchronize()
    torch.cuda.set_stream(torch.cuda.Stream())
    x = torch.zeros(2, device=ring.device)
    empty_calls(ring, x)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, stream=torch.cuda.current_stream()):
        y, trees = empty_calls(ring, x)
    x.fill_(rank)
    graph.replay()
    assert trees == EMPTY_RESULTS
    torch.testing.assert_close(y, torch.full_like(x, 1 - rank).sin())


class Stage(lightning.LightningModule):
    """Sums the auxiliary losses, which rank 0 doesn't have."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.ring = Exchange(Ring, LightningAdapter(self))

    def training_step(self, batch: Tensor) -> Tensor:
        loss: Tensor = self.layer(batch).sum()
        totals = self.ring.all_reduce({"aux": loss} if self.global_rank else {})
        return sum(totals.values(), start=loss)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def check_stage_without_losses(trainer: lightning.Trainer) -> None:
    # A rank that isn't rank 0's peer in the failing exchange gets the message from another rank.
    message = r"structure.*dict\(\) on rank 0.*float32\[\] .*dict\('aux': \*\)"
    with pytest.raises(ExchangeError, match=message):
        trainer.fit(Stage(), torch.ones(4, 1))


@pytest.mark.ranks(3, timeout=60)
def test_a_stage_without_losses_under_a_trainer() -> None:
    check_stage_without_losses(make_runtime("Trainer"))


@accelerator.ranks(2, timeout=60, group=False)
def test_a_stage_without_losses_under_a_trainer_on_gpus() -> None:
    options: Any = {"accelerator": "gpu", "strategy": "ddp", "barebones": True}
    options |= accelerator.placement(2)
    check_stage_without_losses(lightning.Trainer(max_epochs=1, **options))
