"""Tests for global_mean. The table of tests/support/operations.py also has a row for it."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.testing import assert_close

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.nn import global_mean
from collectives.testing import simulate
from tests.support.docs import advises
from tests.support.means import SIZES, check_global_mean


def mean_of(*batches: Tensor) -> Tensor:
    return simulate(len(batches), lambda adapter: global_mean(batches[adapter.rank]))[0]


@pytest.mark.ranks(*SIZES)
def test_value_and_two_derivatives() -> None:
    for mask_dims, has_exchange in product(range(4), [False, True]):
        check_global_mean(RawDDPAdapter(), mask_dims, has_exchange)


def test_masked_nan_does_not_spread_and_lengths_may_differ() -> None:
    def program(adapter: Adapter) -> tuple[float, list[list[float]]]:
        tokens = [[[1.0, torch.nan, 1.0]], [[torch.inf], [4.0]]][adapter.rank]
        x = torch.tensor(tokens, requires_grad=True)
        mean = global_mean(x, mask=x.isfinite())
        (gradient,) = torch.autograd.grad(3 * mean, x)
        return mean.item(), gradient.tolist()

    assert simulate(2, program) == [(2, [[2, 0, 2]]), (2, [[0], [2]])]


@pytest.mark.parametrize("rows", [0, 2])
def test_result_and_gradient_are_zero_without_any_row(rows: int) -> None:
    def program(_: Adapter) -> None:
        x = torch.ones(rows, 3, requires_grad=True)
        mean = global_mean(x, mask=x[:, 0] < 0 if rows else None)
        mean.sum().backward()
        assert_close([mean, x.grad], [torch.zeros(3), torch.zeros(rows, 3)])

    simulate(2, program)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_half_precision_is_rounded_once(dtype: torch.dtype) -> None:
    """The sum of the first rank would overflow in fp16, and lose the 5 in bf16."""
    x = torch.tensor([2**15, 2**15, 5, -(2**15), -(2**15)], dtype=dtype)
    assert_close(mean_of(*x.split(3)), x.new_ones(()), rtol=0, atol=0)


def test_count_is_exact_beyond_float32() -> None:
    ones = torch.ones((), dtype=torch.float64)
    assert mean_of(ones.expand(2**24 + 1), ones.expand(2)) == 1


@pytest.mark.parametrize("dtype", [torch.bool, torch.uint8, torch.int64])
def test_integers_give_a_fraction(dtype: torch.dtype) -> None:
    hits = (torch.arange(400) < 300).to(dtype)
    assert_close(mean_of(*hits.split(350)), torch.tensor(0.75))


def test_large_integers_do_not_overflow() -> None:
    assert mean_of(*torch.full((2, 4), 2**62)) == 2.0**62


def test_frozen_input_and_unused_result_on_one_rank() -> None:
    def program(adapter: Adapter) -> Tensor | None:
        exchange = Exchange(Ring, adapter)
        x = torch.ones(2, requires_grad=adapter.rank == 0)
        mean = global_mean(x, exchange)
        exchange.join(mean if adapter.rank == 1 else torch.zeros(())).backward()
        return x.grad

    assert_close(simulate(2, program), [torch.full((2,), 0.25), None])


def test_axes_of_a_mesh() -> None:
    def program(adapter: Adapter) -> list[float]:
        exchange = Exchange(Mesh((2, 2), axes=("y", "x")), adapter)
        x = torch.full((adapter.rank + 1,), 3.0 * adapter.rank)
        return [global_mean(x, exchange, axis=axis).item() for axis in ("x", "y", ("y", "x"), None)]

    assert simulate(4, program)[0] == [2, 4.5, 6, 6]


@pytest.mark.ranks(3)
def test_subgroup(rank: int) -> None:
    group = dist.new_group([1, 2])
    if rank > 0:
        assert global_mean(torch.full((rank,), 3.0 * rank), group=group) == 5


@pytest.mark.slow
@pytest.mark.parametrize("has_exchange", [False, True])
@pytest.mark.ranks(2, timeout=180)
def test_compiled_with_changing_sizes(rank: int, has_exchange: bool) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())
    given = exchange if has_exchange else None

    @torch.compile(fullgraph=True, backend="aot_eager")
    def step(x: Tensor) -> Tensor:
        return global_mean(x, given) @ global_mean(x, given, mask=x[:, 0] > 0)

    torch.manual_seed(0)
    for rows in range(13):  # With one graph for each size, torch would raise.
        whole = torch.randn(12, 3, dtype=torch.float64, requires_grad=True)
        expected = whole.mean(0) @ whole[whole[:, 0] > 0].mean(0)
        (gradient,) = torch.autograd.grad(2 * expected, whole)
        x = whole.detach().tensor_split([rows])[rank].clone().requires_grad_()
        loss = step(x)
        exchange.join(loss).backward()
        own_gradient = gradient.tensor_split([rows])[rank]
        assert_close([loss, x.grad], [expected, own_gradient], rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"x": torch.ones(())}, "rank 0 of 2.*reduction='none'"),
        ({"x": 3}, "got int"),
        ({"mask": torch.ones(2, dtype=torch.int64)}, "boolean tensor on cpu, got .*int64"),
        ({"mask": [True, False]}, "got list"),
        ({"mask": torch.ones(2, device="meta").bool()}, "on meta"),
        ({"mask": torch.ones(3).bool()}, r"shape \(3,\), but x has shape \(2, 3\)"),
        ({"mask": torch.ones(2, 1).bool()}, "leading dimensions"),
        ({"mask": torch.ones(2, 3, 1).bool()}, "leading dimensions"),
        ({"mask": torch.tensor(True)}, "leading dimensions"),
        ({"exchange": torch.ones(2).bool()}, "by keyword"),
        ({"group": object()}, "either an Exchange or group="),
    ],
)
def test_bad_argument_raises_before_anything_is_sent(
    arguments: dict[str, Any], message: str
) -> None:
    def program(adapter: Adapter) -> list[float]:
        valid: dict[str, Any] = {"x": torch.ones(2, 3), "exchange": Exchange(Ring, adapter)}
        if adapter.rank == 0:
            with pytest.raises(ArgumentError, check=advises(f"global_mean: .*{message}")):
                global_mean(**{**valid, **arguments})
        return global_mean(**valid).tolist()

    assert simulate(2, program) == [[1, 1, 1]] * 2


def test_features_must_agree() -> None:
    with pytest.raises(ExchangeMismatch):
        mean_of(torch.ones(1, 2, 3), torch.ones(1, 3, 2))
