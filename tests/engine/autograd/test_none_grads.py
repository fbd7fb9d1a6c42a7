"""Exchanges that no loss uses leave the gradients as they would be in a single process."""

from __future__ import annotations

import weakref
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ExchangeError
from collectives.nn import ClipLoss, SigLipLoss
from collectives.testing import simulate
from tests.support import accelerator
from tests.support.convnets import ShardConv1d
from tests.support.docs import advises
from tests.support.operations import OPERATIONS, example

CALLS = {name: operation.call for name, operation in OPERATIONS.items()}
CALLS |= {
    "max": lambda e, x: e.all_reduce(x, "max"),
    "ClipLoss": lambda e, x: ClipLoss(e)(x, x, x[0, 0]),
    "SigLipLoss": lambda e, x: SigLipLoss(e)(x, x, x[0, 0], x[0, 1]),
    "convolution": lambda e, x: halo_conv(e, 0)(x.view(1, 1, -1)),
}


def parameter(exchange: Exchange) -> Tensor:
    return torch.zeros(2, device=exchange.device, requires_grad=True)


def gradient(x: Tensor) -> list[float] | None:
    return None if x.grad is None else x.grad.tolist()


def skipped_batch(exchange: Exchange) -> None:
    for mark_step in (False, True):
        w = parameter(exchange)
        batch = torch.full_like(w, torch.nan)
        saved = weakref.ref(batch.untyped_storage())
        exchange.shift(w * batch)
        del batch
        if mark_step:
            exchange.mark_step()
            assert saved() is None
        exchange.join(exchange.shift(w).sum()).backward()
        assert gradient(w) == [1, 1]
        assert saved() is None


def metric_with_an_infinite_derivative(exchange: Exchange) -> None:
    w = parameter(exchange)
    exchange.all_reduce(w.sqrt(), "mean").tolist()
    exchange.join(w.sum()).backward()
    assert gradient(w) == [1, 1]


def loss_logged_after_backward(exchange: Exchange) -> None:
    w = parameter(exchange)
    for _ in range(3):
        loss = exchange.shift(w).exp().sum()
        exchange.join(loss).backward()
        exchange.all_reduce(loss / 2, "mean").item()
    assert gradient(w) == [3, 3]


def unused_results(exchange: Exchange) -> None:
    for name, call in CALLS.items():
        unused = example(exchange.rank, exchange.size).to(exchange.device).requires_grad_()
        call(exchange, unused)
        exchange.join(parameter(exchange).sum()).backward()
        assert unused.grad is None, name


def unused_results_behind_a_module_hook(exchange: Exchange) -> None:
    module = nn.Tanh()
    module.register_full_backward_hook(lambda *_: None)
    for name, call in CALLS.items():
        unused = example(exchange.rank, exchange.size).to(exchange.device).requires_grad_()
        call(exchange, module(unused * torch.nan))
        exchange.join(parameter(exchange).sum()).backward()
        assert unused.grad is None, name


def halo_conv(exchange: Exchange, seed: int) -> nn.Conv1d:
    layer = ShardConv1d(exchange).double()
    layer.load_state_dict(conv(seed).state_dict())
    return layer.to(exchange.device)


def conv(seed: int) -> nn.Conv1d:
    layer = nn.Conv1d(1, 1, 3, padding=1, padding_mode="circular").double()
    values = example(seed, 1)
    layer.load_state_dict({"weight": values[0].view(1, 1, 3), "bias": values[1, :1]})
    return layer


def train_gan(x: Tensor, exchange: Exchange | None = None, hint: str = "") -> Tensor:
    """Train the discriminator and then the generator on one sample, and return all weights."""
    layers = [conv(i) if exchange is None else halo_conv(exchange, i) for i in range(4)]
    generator = nn.Sequential(layers[0], nn.Tanh(), layers[1])
    discriminator = nn.Sequential(layers[2], nn.Tanh(), layers[3])

    def optimize(model: nn.Module, loss: Tensor, retain_graph: bool = False) -> None:
        model.zero_grad()
        (loss if exchange is None else exchange.join(loss)).backward(retain_graph=retain_graph)
        with torch.no_grad():
            for weight in model.parameters():
                assert weight.grad is not None
                grad = weight.grad if exchange is None else exchange.all_reduce(weight.grad)
                weight.sub_(grad, alpha=0.01)

    for _ in range(2):
        fake = generator(x)
        if exchange is not None and hint == "join":
            fake = exchange.join(fake)
        optimize(discriminator, discriminator(fake.detach()).sum(), hint == "retain_graph")
        optimize(generator, -discriminator(fake).sum())
    return torch.cat([layer.weight.detach().cpu() for layer in layers])


def gan_with_either_remedy(exchange: Exchange) -> None:
    x = example(0, exchange.size).view(1, 1, -1)
    shard, expected = x.chunk(exchange.size, 2)[exchange.rank].to(exchange.device), train_gan(x)
    for hint in ("join", "retain_graph"):
        found = train_gan(shard, exchange, hint)
        torch.testing.assert_close(found, expected, rtol=1e-10, atol=1e-10)


SCENARIOS = [
    skipped_batch,
    metric_with_an_infinite_derivative,
    loss_logged_after_backward,
    unused_results,
    unused_results_behind_a_module_hook,
    gan_with_either_remedy,
]


def run_scenarios(adapter: Adapter) -> None:
    exchange = Exchange(Ring, adapter)
    for scenario in SCENARIOS:
        scenario(exchange)
        exchange.mark_step()


@pytest.mark.sample("2")
@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_simulated_ranks(size: int) -> None:
    simulate(size, run_scenarios)


@pytest.mark.sample("ranks=2")
@pytest.mark.ranks(2, 3, timeout=90)
def test_real_ranks() -> None:
    run_scenarios(RawDDPAdapter())


@pytest.mark.slow
@accelerator.ranks(2, 3)
def test_accelerator() -> None:
    run_scenarios(RawDDPAdapter())


@pytest.mark.parametrize("size", [2, 3])
def test_gan_freed_graph_error_says_where_to_join(size: int) -> None:
    def program(adapter: Adapter) -> None:
        with pytest.raises(ExchangeError, check=advises(r"fake = exchange\.join\(generator")):
            train_gan(example(0, 1).view(1, 1, -1), Exchange(Ring, adapter))

    simulate(size, program)


def test_gradient_for_a_freed_graph_is_an_error() -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        loss = exchange.shift(parameter(exchange)).sum()
        loss.backward()
        with pytest.raises(ExchangeError, match="graph was freed before its exchange"):
            exchange.shift(loss).backward()

    simulate(2, program)


def test_unused_clip_loss_gives_no_gradient_without_verification() -> None:
    def program(adapter: Adapter) -> Tensor | None:
        exchange = Exchange(Ring, adapter, verify=False)
        x = torch.full((2, 2), torch.nan, requires_grad=True)
        ClipLoss(exchange)(x, x, 1.0)
        exchange.join(parameter(exchange).sum()).backward()
        return x.grad

    assert simulate(2, program) == [None, None]


class LateTerm(nn.Module):
    """Exchanges ``late`` in every step, but uses the result only if it is given a weight."""

    def __init__(self, exchange: Exchange) -> None:
        super().__init__()
        self.exchange = exchange
        self.always, self.late = nn.Parameter(torch.ones(1)), nn.Parameter(torch.ones(1))

    def forward(self, weight: float | None) -> Tensor:
        term = self.exchange.shift(self.late * self.exchange.rank)
        return self.exchange.join(self.always + (0 if weight is None else weight * term))


@pytest.mark.sample("ranks=2-options0-None-first_gradient0")
@pytest.mark.parametrize(
    ("options", "first_weight", "first_gradient"),
    [
        ({}, None, [0]),
        ({"find_unused_parameters": True}, None, None),
        ({"static_graph": True}, 0, [0]),
    ],
)
@pytest.mark.ranks(2, 3)
def test_ddp_with_a_loss_term_that_starts_later(
    options: dict[str, Any], first_weight: float | None, first_gradient: list[float] | None
) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    model = nn.parallel.DistributedDataParallel(LateTerm(exchange), **options)
    for weight, expected in [(first_weight, first_gradient), (2, [exchange.size - 1])]:
        model.zero_grad()
        exchange.join(model(weight)).backward()
        torch.testing.assert_close(gradient(model.module.late), expected, check_dtype=False)
