"""An exchange between ``join`` and ``backward()``, whose inputs' graph that pass then frees."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ExchangeError
from collectives.testing import simulate
from tests.support import accelerator, python_calls

STEPS = 3
type Log = Callable[[Exchange, Tensor, Tensor], object]


class Net(nn.Module):
    """The path to ``bias`` has no saved tensors, so a backward pass only frees the other one."""

    def __init__(self, shift: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self.shift = shift
        self.weight = nn.Parameter(torch.tensor([0.5, -1.0]))
        self.bias = nn.Parameter(torch.tensor([0.25, 2.0]))

    def forward(self, x: Tensor) -> Tensor:
        return self.shift((self.weight * x).tanh()) + self.bias


def identity(x: Tensor) -> Tensor:
    return x


def data(rank: int, step: int) -> Tensor:
    return torch.tensor([1.0 + rank, 0.5 * step])


def update(model: nn.Module) -> Tensor:
    """Take an SGD step, and return the gradients."""
    gradients: list[Any] = [x.grad for x in model.parameters()]
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    model.zero_grad()
    return torch.cat([x.full_tensor() if isinstance(x, DTensor) else x for x in gradients]).cpu()


def train_alone(size: int) -> list[Tensor]:
    model = Net(identity)
    gradients = []
    for step in range(STEPS):
        batch = torch.stack([data(rank, step) for rank in range(size)])
        (model(batch).square().sum() / size).backward()
        gradients.append(update(model))
    return gradients


def train(ring: Exchange, model: Any, log: Log) -> list[Tensor]:
    gradients = []
    for step in range(STEPS):
        output = model(data(ring.rank, step).to(ring.device))
        loss = ring.join(output.square().sum())
        _ = log(ring, output, loss)
        loss.backward()
        gradients.append(update(model))
    return gradients


def log_variance(ring: Exchange, output: Tensor, _loss: Tensor) -> Tensor:
    mean = ring.all_reduce(output, "mean")
    return ring.all_reduce((output - mean).square())


LOGS: dict[str, Log] = {
    "loss": lambda ring, _, loss: ring.all_reduce(loss),
    "output": lambda ring, output, _: ring.all_reduce(output.mean()),
    "variance": log_variance,
    "max": lambda ring, output, _: ring.all_reduce(output, "max"),
    "gather": lambda ring, output, _: ring.gather(output, 0),
    "tree": lambda ring, output, loss: ring.shift({"output": output, "loss": loss}),
    "async": lambda ring, _, loss: ring.all_reduce(loss, async_op=True).wait(),
    "frozen": lambda ring, _, loss: ring.all_reduce(loss if ring.rank else loss.detach()),
    "checkpoint": lambda ring, _, loss: checkpoint(ring.all_reduce, loss, use_reentrant=False),
}


@pytest.mark.ranks(3, timeout=60)
@pytest.mark.parametrize("has_exchange", [False, True])
def test_training_matches_a_single_process(has_exchange: bool) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    for log in LOGS.values():
        model = DistributedDataParallel(Net(ring.shift if has_exchange else identity))
        assert_close(train(ring, model, log), train_alone(ring.size))


@pytest.mark.slow
@accelerator.ranks(2)
def test_training_on_an_accelerator() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    for log in LOGS.values():
        model = DistributedDataParallel(Net(ring.shift).to(ring.device))
        assert_close(train(ring, model, log), train_alone(ring.size))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=60)
def test_training_with_fsdp2() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    model = fully_shard(Net(ring.shift), mesh=init_device_mesh("cpu", (ring.size,)))
    assert_close(train(ring, model, log_variance), train_alone(ring.size))


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
@pytest.mark.parametrize("compiled", ["model", "join", "metric"])
def test_training_with_compiled_code(compiled: str) -> None:
    """The compiled graph ends with the part in the parameter's name."""
    ring = Exchange(Ring, RawDDPAdapter())
    model = Net(ring.shift)

    @torch.compile(backend="aot_eager", fullgraph=True)
    def forward(x: Tensor) -> tuple[Tensor, Tensor | None]:
        loss = model(x).square().sum()
        loss = loss if compiled == "model" else ring.join(loss)
        return loss, ring.all_reduce(loss) if compiled == "metric" else None

    for step, expected in enumerate(train_alone(ring.size)):
        loss, metric = forward(data(ring.rank, step))
        loss = ring.join(loss) if compiled == "model" else loss
        _ = ring.all_reduce(loss) if metric is None else metric
        loss.backward()
        for x in model.parameters():
            x.grad = ring.all_reduce(x.grad, "mean")
        assert_close(update(model), expected)


def test_an_earlier_exchange_for_the_next_loss_keeps_its_gradient() -> None:
    def program(adapter: Adapter) -> list[float]:
        ring = Exchange(Ring, adapter)
        x, y = torch.ones(2).requires_grad_(), torch.ones(1).requires_grad_()
        first = ring.join(x.square().sum())
        gathered: Any = ring.gather(y.square(), 0)
        _ = ring.all_reduce(first)
        first.backward()
        ring.join(5 * gathered.sum() if ring.rank == 0 else torch.zeros(())).backward()
        return torch.cat([x.grad, y.grad]).tolist()  # type: ignore[list-item]

    assert simulate(3, program) == [[2, 2, 10]] * 3


@pytest.mark.parametrize("create_graph", [False, True])
def test_grad_in_the_next_step(create_graph: bool) -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        x = torch.tensor(2.0, requires_grad=True)
        for _ in range(STEPS):
            force: Any = ring.grad(ring.shift(x**3), x, create_graph=create_graph)[0]
            loss = ring.join(x * force)
            _ = ring.all_reduce(loss)
            x.grad = None
            loss.backward()
        return x.grad

    assert simulate(2, program) == [36 if create_graph else 12] * 2


@pytest.mark.parametrize("is_async", [False, True])
def test_a_gradient_for_the_freed_graph_raises(is_async: bool) -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        x = torch.ones((), requires_grad=True)
        loss = ring.join(x.square())
        sent = loss if ring.rank else x
        total = ring.all_reduce(sent, async_op=True).wait() if is_async else ring.all_reduce(sent)
        loss.backward()
        ring.join(x if ring.rank else total).backward()

    with pytest.raises(ExchangeError, match="a gradient arrived for a tensor whose graph was"):
        simulate(2, program)


@pytest.mark.ranks(2, timeout=60)
def test_old_steps_are_freed() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    nodes = []

    def log(ring: Exchange, _output: Tensor, loss: Tensor) -> None:
        nodes.append(weakref.ref(ring.all_gather(loss[None]).grad_fn))

    train(ring, Net(ring.shift), log)
    gc.collect()
    assert nodes[0]() is None


@pytest.mark.ranks(2, timeout=60)
def test_calls_do_not_grow_with_the_depth() -> None:
    ring = Exchange(Ring, RawDDPAdapter())

    def step(model: nn.Module) -> None:
        loss = ring.join(model(torch.ones(1, 2)).sum())
        _ = ring.all_reduce(loss)
        loss.backward()

    def count_with(depth: int) -> int:
        model = nn.Sequential(*[nn.Linear(2, 2) for _ in range(depth)])
        return python_calls.count(partial(step, model))

    assert count_with(30) == count_with(3)
