"""No walk over a deep graph makes torch overflow its stack.

Reading a node gives it a Python object, and PyTorch frees a chain of those recursively. We rely on
Python to limit that recursion. A failure is usually a segmentation fault when the graph is freed,
so the tests need real ranks.
"""

from __future__ import annotations

import gc
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint

from adapters.lightning import LightningAdapter, RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, rank_local
from collectives.nn import gradient_cache
from collectives.parallel import full_tensor, local_map, shard
from tests.support import accelerator
from tests.support.lightning_runners import make_runtime

DEPTH = 100_000
WINDOWS_DEPTH = 12_000  # This is enough to overflow a stack of 1 MiB.

# Each operation, and the gradients of the two ranks' inputs if rank r scales its result by r + 1.
OPERATIONS: dict[str, tuple[Callable[[Exchange, Tensor], Tensor], list[float]]] = {
    "shift": (lambda exchange, x: exchange.shift(x), [2, 1]),
    "permute": (lambda exchange, x: exchange.permute(x, [(0, 1)]), [2, 0]),
    "all_reduce": (lambda exchange, x: exchange.all_reduce(x), [3, 3]),
    "broadcast": (lambda exchange, x: exchange.broadcast(x, 1), [0, 3]),
    "unused": (lambda exchange, x: [exchange.shift(x), torch.ones_like(x)][exchange.rank], [0, 1]),
}


def deepen(x: Tensor, depth: int = DEPTH) -> Tensor:
    """The identity, as an even number of nodes in a row."""
    for _ in range(depth):
        x = -x
    return x


def run_on_the_stack_of_windows(function: Callable[[], object]) -> None:
    threading.stack_size(1024 * 1024)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function).result()
        pool.submit(gc.collect).result()


class Model(pl.LightningModule):
    """Has a deep graph before and after its exchange."""

    def __init__(self, operation: str, adapter: Adapter | None = None) -> None:
        super().__init__()
        self.exchange = Exchange(Ring, adapter or LightningAdapter(self))
        self.operation = OPERATIONS[operation][0]
        self.weight = nn.Parameter(torch.zeros(2))
        self.bias = nn.Parameter(torch.ones(2))

    def forward(self) -> Tensor:
        received = self.operation(self.exchange, deepen(self.weight))
        return deepen(received + self.bias).sum() * (self.exchange.rank + 1)

    def training_step(self, _: Tensor) -> Any:
        return self()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=1, maximize=True)


def train(model: Model) -> None:
    model.exchange.join(model()).backward()
    model.configure_optimizers().step()


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("runtime", ["loop", "Trainer", "rank_local", "FSDP2"])
def test_deep_graph_trains(rank: int, runtime: str, operation: str) -> None:
    gradients = OPERATIONS[operation][1]
    expected = sum(gradients) / 2
    model: Any = Model(operation, RawDDPAdapter() if runtime in ("loop", "FSDP2") else None)
    if runtime == "loop":
        expected = gradients[rank]
        run_on_the_stack_of_windows(partial(train, model))
    elif runtime == "FSDP2":
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
        train(model)
    else:
        strategy: Any = "ddp"
        if runtime == "rank_local":
            expected = gradients[rank] / 2
            rank_local(model, model.exchange, "weight", samples="own")
            strategy = RankLocalStrategy()
        make_runtime("Trainer", strategy=strategy, max_epochs=1).fit(model, iter([torch.ones(1)]))
    weight = model.weight.full_tensor() if runtime == "FSDP2" else model.weight
    assert weight.tolist() == [expected] * 2
    del model
    gc.collect()


@pytest.mark.slow
@accelerator.ranks(2, timeout=280)
def test_deep_graph_trains_on_gpus(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    x: Any = torch.ones(1, device="cuda", requires_grad=True)
    exchange.join(exchange.broadcast(deepen(x), 1)).backward()
    assert x.grad.item() == 2 if rank == 1 else x.grad is None


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=280)
@pytest.mark.parametrize(("ticks", "depth"), [(25_000, 2), (200, 500)])
@pytest.mark.parametrize("ending", ["backward", "mark_step"])
def test_rollout_through_exchanges(ticks: int, depth: int, ending: str) -> None:
    def rollout() -> None:
        exchange = Exchange(Ring, RawDDPAdapter())
        start: Any = torch.ones(1, requires_grad=True)
        x = exchange.shift(start)
        first_node = weakref.ref(x.grad_fn)
        for _ in range(ticks):
            x = exchange.shift(deepen(x, depth))
        if ending == "backward":
            exchange.join(x).backward()
            assert start.grad == 1
        del x
        exchange.mark_step(0, 1)
        assert first_node() is None

    run_on_the_stack_of_windows(rollout)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=280)
@pytest.mark.parametrize("kind", ["plain", "joined", "checkpoint"])
def test_rollout_alongside_exchanges(kind: str) -> None:
    """Each exchange sees one node of a chain that has no exchange in it."""
    exchange = Exchange(Ring, RawDDPAdapter())
    weight = torch.ones(1, requires_grad=True)

    def measure(x: Tensor) -> Any:
        return exchange.shift(x * weight, async_op=kind == "checkpoint")

    def rollout() -> None:
        x = weight
        for _ in range(WINDOWS_DEPTH):
            x = -x
            if kind == "checkpoint":
                checkpoint(lambda x: measure(x).wait(), x, use_reentrant=True)
            elif kind == "joined":
                exchange.join(measure(x))
            else:
                measure(x)
        exchange.mark_step(0, 1)

    run_on_the_stack_of_windows(rollout)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
@pytest.mark.parametrize("name", ["gradient_cache", "local_map"])
def test_rollout_through_a_checked_function(name: str) -> None:
    def rollout() -> None:
        exchange = Exchange(Ring, RawDDPAdapter())
        tick = partial(deepen, depth=500)
        start = torch.ones(2, requires_grad=True)
        x = shard(start, exchange, {0: "ring"}) if name == "local_map" else start
        for _ in range(200):
            if name == "local_map":
                x = local_map(tick, in_dims=0, out_dims=0)(x)
            else:
                x = gradient_cache(tick, x, chunk_size=2)
        (gradient,) = exchange.grad(full_tensor(x).sum(), start)
        assert gradient is not None
        assert gradient.sum() == 2

    run_on_the_stack_of_windows(rollout)
