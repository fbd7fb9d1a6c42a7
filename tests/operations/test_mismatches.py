"""Arguments that change a result are compared between ranks, even if the messages are alike."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from collectives import Adapter, Exchange, Ring
from collectives.errors import ExchangeMismatch
from collectives.nn import ring_attention
from collectives.parallel import domain_parallel, shard
from collectives.testing import simulate
from tests.support.operations import OPERATIONS, example

X = torch.ones(1, 1, 6, 6)

pytestmark = pytest.mark.parametrize("size", [2, 3])


def assert_compared(
    size: int, call: Callable[[Exchange, Any], object], usual: object, other: object
) -> None:
    """Assert that the call fails if, and only if, rank 0 passes a different argument."""

    def program(adapter: Adapter, first: object) -> None:
        exchange = Exchange(Ring, adapter)
        call(exchange, usual if exchange.rank else first)

    simulate(size, program, usual)
    with pytest.raises(ExchangeMismatch):
        simulate(size, program, other)


@pytest.mark.parametrize("other", [torch.float16, torch.float32])
@pytest.mark.parametrize("name", sorted(OPERATIONS.keys() - {"shift by -2"}))  # Local on 2 ranks.
def test_dtypes(size: int, name: str, other: torch.dtype) -> None:
    x = example(0, size)
    assert_compared(size, OPERATIONS[name].call, x.bfloat16(), x.to(other))


@pytest.mark.parametrize(
    "other", [{"is_causal": True}, {"window_size": 2}, {"zigzag": True}, {"scale": 1}], ids=str
)
def test_attention_options(size: int, other: object) -> None:
    assert_compared(size, lambda e, options: ring_attention(X, X, X, e, **options), {}, other)


@pytest.mark.parametrize("operation", ["gossip_", "consensus_distance"])
def test_parameter_order(size: int, operation: str) -> None:
    def call(exchange: Exchange, names: str) -> None:
        model: Any = nn.ModuleDict({name: nn.Linear(2, 2) for name in names})
        if exchange.rank == 1:  # Neither of these affects what is averaged.
            model.register_buffer("count", torch.tensor(1))
            model = torch.compile(model, backend="eager")
        getattr(exchange, operation)(model)

    assert_compared(size, call, "ab", "ba")


def test_sharded_dimensions(size: int) -> None:
    def pool(exchange: Exchange, dim: int) -> None:
        domain_parallel(nn.AdaptiveAvgPool2d(1), exchange, dims={dim: "ring"}, example=X)(X)

    assert_compared(size, pool, 2, 3)
    assert_compared(size, lambda exchange, dim: shard(X, exchange, {dim: "ring"}), 2, 3)
