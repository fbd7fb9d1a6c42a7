"""A GAN whose generator ends in an exchange, and whose first backward pass retains the graph."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError, ExchangeError
from collectives.testing import simulate
from tests.support.lightning_runners import make_runtime


class Generator(nn.Module):
    def __init__(self, ring: Exchange, is_async: bool = False) -> None:
        super().__init__()
        self.ring = ring
        self.is_async = is_async
        self.weight = nn.Parameter(torch.ones(1))

    def forward(self) -> Tensor:
        x = self.weight * (1 + self.ring.rank)
        return self.ring.shift(x, async_op=True).wait() if self.is_async else self.ring.shift(x)


def gan_step(ring: Exchange, fake: Tensor) -> None:
    critic = torch.full((1,), 2.0, requires_grad=True)
    ring.join((critic * fake.detach()).sum()).backward(retain_graph=True)
    ring.join(-(critic * fake).sum()).backward()


@pytest.mark.ranks(2, timeout=60)
@pytest.mark.parametrize("is_async", [False, True])
def test_second_pass_under_ddp_raises(is_async: bool) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    generator = DistributedDataParallel(Generator(ring, is_async))
    with pytest.raises(ExchangeError, match=r"DDP won't average.*exchange.join\(generator"):
        gan_step(ring, generator())


@pytest.mark.ranks(2, timeout=60)
def test_joining_the_result_gives_the_average() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    generator = DistributedDataParallel(Generator(ring))
    for _ in range(2):
        generator.zero_grad()
        gan_step(ring, ring.join(generator()))
        assert generator.module.weight.grad == -3


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_joining_a_compiled_generator_gives_the_average() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    generator = Generator(ring)
    compiled: Any = torch.compile(generator, backend="aot_eager")
    ddp = DistributedDataParallel(compiled)
    gan_step(ring, ring.join(ddp()))
    assert generator.weight.grad == -3


class TwoShifts(Generator):
    """Only one of its two exchanges ever gets a gradient."""

    def forward(self) -> Tensor:
        _ = self.ring.shift(2 * self.weight)
        fake = super().forward()
        _ = self.ring.shift(3 * self.weight)
        return fake


def compile_generator(generator: Generator, backend: str) -> Any:
    torch.compiler.reset()
    return torch.compile(generator, backend=backend, fullgraph=True)


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
@pytest.mark.parametrize("backend", ["eager", "aot_eager", "inductor"])
def test_second_pass_through_a_compiled_generator_raises(backend: str) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    generator = Generator(ring)
    ddp = DistributedDataParallel(compile_generator(generator, backend))
    with pytest.raises(ExchangeError, match=r"DDP won't average.*exchange.join\(generator"):
        gan_step(ring, ddp())
    assert generator.weight.grad == 0


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=200)
@pytest.mark.parametrize("backend", ["eager", "aot_eager"])
def test_healthy_programs_with_a_compiled_generator(rank: int, backend: str) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    generator, without_ddp = TwoShifts(ring), TwoShifts(ring)
    ddp = DistributedDataParallel(compile_generator(generator, backend))

    def take_gradient(module: Generator = generator) -> float:
        gradient, module.weight.grad = module.weight.grad, None
        assert gradient is not None
        return gradient.item()

    for _ in range(2):
        ring.join(-2 * ddp().sum()).backward(retain_graph=True)
        assert take_gradient() == -3
        gan_step(ring, ring.join(ddp()))
        assert take_gradient() == -3
        with ddp.no_sync():
            gan_step(ring, ddp())
        assert take_gradient() == -2 * (1 + rank)
        fake = ddp()
        critic = torch.full((1,), 2.0, requires_grad=True)
        ring.grad((critic * fake.detach()).sum(), critic, retain_graph=True)
        ring.join(-(critic * fake).sum()).backward()
        assert take_gradient() == -3
    gan_step(ring, compile_generator(without_ddp, backend)())
    assert take_gradient(without_ddp) == -2 * (1 + rank)


@pytest.mark.ranks(2, timeout=60)
def test_critic_that_exchanges_a_detached_sample(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    generator = DistributedDataParallel(nn.Linear(1, 1, bias=False))
    critic = torch.full((1,), 2.0, requires_grad=True)
    fake = generator(torch.tensor([1.0 + rank]))
    ring.join((critic * ring.shift(fake.detach())).sum()).backward(retain_graph=True)
    ring.join(-(critic * fake).sum()).backward()
    assert generator.module.weight.grad == -3


@pytest.mark.ranks(2, timeout=60)
def test_hint_keeps_a_manual_average_right() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    ddp = DistributedDataParallel(Generator(ring))
    gan_step(ring, ring.join(ddp.module()))
    assert ring.all_reduce(ddp.module.weight.grad, "mean") == -3


@pytest.mark.ranks(2, timeout=60)
def test_second_pass_under_no_sync_is_local(rank: int) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    generator = DistributedDataParallel(Generator(ring))
    with generator.no_sync():
        gan_step(ring, generator())
    assert generator.module.weight.grad == -2 * (1 + rank)
    with pytest.raises(ExchangeError, match="DDP won't average"):
        gan_step(ring, generator())


def test_second_pass_without_ddp_is_right() -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        generator = Generator(ring)
        for _ in range(2):
            gan_step(ring, generator())
        return generator.weight.grad

    assert simulate(2, program) == [-4, -8]


class Gan(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.generator = Generator(Exchange(Ring, LightningAdapter(self)))
        self.critic = nn.Parameter(torch.full((1,), 2.0))

    def training_step(self, _: Tensor) -> None:
        fake = self.generator()
        self.manual_backward((self.critic * fake.detach()).sum(), retain_graph=True)
        self.manual_backward(-(self.critic * fake).sum())
        self.gradient = self.generator.weight.grad

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:::lightning")
@pytest.mark.ranks(2, timeout=60)
def test_manual_backward_averages_both_passes() -> None:
    model = Gan()
    samples: Any = range(1)
    make_runtime("Trainer", max_epochs=1).fit(model, DataLoader(samples))
    assert model.gradient == -3


def test_join_of_a_tuple_names_the_fix() -> None:
    def program(adapter: Adapter, follows_hint: bool) -> Any:
        ring = Exchange(Ring, adapter)
        weight = torch.ones(1, requires_grad=True)
        critic = torch.full((1,), 2.0, requires_grad=True)
        gathered: Any = ring.all_gather(((weight * (1 + ring.rank)).square(), weight.exp()))
        if not follows_hint:
            ring.join(gathered)
        fake, extra = ring.join(gathered[0]), gathered[1]
        ring.join((critic * fake.detach()).sum()).backward()
        ring.join((critic * fake + extra.log()).sum() / ring.size).backward()
        return weight.grad.item()  # type: ignore[union-attr]

    with pytest.raises(ArgumentError, match=r"got tuple.*call join\(\) on just one"):
        simulate(3, program, False)
    assert simulate(3, program, True) == pytest.approx([5, 17, 37])
