"""Tests that compare local_map, and the all-to-all behind it, with one process."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import ArgumentError, GatherWarning
from collectives.parallel import full_tensor, local_map, shard, to_local
from tests.support import accelerator
from tests.support.sharded import check, gather_debug_mode, noise, on_mesh

X = noise(2, 6, 13, 4)  # The helpers shard dimension 2.
sizes = pytest.mark.parametrize("size", [2, 3, 5])


def running_sum(x: Tensor) -> Tensor:
    assert type(x) is Tensor
    return x.cumsum(2).sin()


def attention(query: Tensor, key: Tensor) -> Tensor:
    return functional.scaled_dot_product_attention(query, key, key, is_causal=True, enable_gqa=True)


def with_weight(x: Tensor) -> Tensor:
    function = local_map(lambda x, weight, *, bias: (x @ weight + bias).sin(), (2, None), 2)
    return function(x, x.mean((0, 2))[:4], bias=x.mean())  # type: ignore[no-any-return]


def with_several_results(x: Tensor) -> Tensor:
    function = local_map(lambda x: (x.exp(), None, x.square().sum()), 2, (2, 2, "sum"))
    y, _, total = function(x)
    return y * total  # type: ignore[no-any-return]


def sum_of_selected(x: Tensor, is_selected: Tensor) -> Tensor:
    return x[:, :, is_selected].sum() if is_selected.any() else x.new_zeros(())


FUNCTIONS = {
    "heads": local_map(running_sum, 1, 1, check=True),
    "moved": local_map(lambda x: running_sum(x).transpose(1, 2).flatten(2), 1, 2, check=True),
    "grouped": lambda x: local_map(attention, 1, 1)(x.repeat(1, 2, 1, 1), x.cos()),
    "one group": lambda x: local_map(attention, 1, 1)(x, x[:, :1].cos()),
    "plain argument": lambda x: local_map(torch.mul, (1, 0), 1)(x, noise(6, 1, 1)),
    "empty shards": lambda x: local_map(torch.sin, 2, 2)(x[:, :, :6]),
    "named tuple": lambda x: local_map(lambda x: x.max(2), 1, 1)(x).values,
    "branch": lambda x: x * local_map(sum_of_selected, (2, 0), "sum")(x, torch.arange(13) == 5),
    "weight": with_weight,
    "several results": with_several_results,
}


@sizes
@pytest.mark.parametrize("name", FUNCTIONS)
def test_values_and_gradients_without_a_gather(name: str, size: int) -> None:
    with gather_debug_mode("error"):
        check(FUNCTIONS[name], X, (size,), zigzag=size != 3)


@sizes
def test_results_may_belong_to_the_grouped_input(size: int) -> None:
    mapped = local_map(lambda _, key: (key.sin(), key.sum()), 1, (1, "sum"))
    check(lambda x: torch.mul(*mapped(x, x[:, :2].cos())), X, (size,))


def test_second_derivatives() -> None:
    check(FUNCTIONS["heads"], X, (3,), order=2)


@sizes
def test_each_rank_gets_its_share_and_the_result_moves_back(size: int) -> None:
    def program(split: Any) -> int:
        x, shapes = split(), []

        def transpose(x: Tensor) -> Tensor:
            shapes.append(x.shape)
            return x.transpose(1, 2)

        y = local_map(transpose, 1, 2)(x)
        assert to_local(y.detach()).equal(to_local(x.detach()).transpose(1, 2))
        ((_, heads, tokens, _),) = shapes
        assert tokens == 13
        return int(heads)

    heads = on_mesh(program, X, (size,), zigzag=True)
    assert (sum(heads), max(heads)) == (6, -(-6 // size))


@pytest.mark.parametrize(("shape", "dim"), [((2, 2), 1), ((3,), 0)])
def test_two_sharded_dimensions_and_too_few_rows_are_gathered(shape: Any, dim: int) -> None:
    with gather_debug_mode("warn"), pytest.warns(GatherWarning, match="local_map"):
        check(local_map(running_sum, dim, dim), X, shape)


def test_operands_that_are_sharded_along_different_dimensions_are_not_gathered() -> None:
    with gather_debug_mode("error"):
        check(lambda x: x * x.mT.sin(), noise(1, 2, 5, 5), (3,), zigzag=True)
        check(lambda x: x * x.mT.sin(), noise(1, 2, 2, 2), (3,))
    check(lambda x: x * x.mT.sin(), noise(1, 2, 5, 5), (2, 2))  # Swapping two axes gathers.


class WrongBackward(torch.autograd.Function):
    @staticmethod
    def forward(_ctx: Any, x: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def backward(_ctx: Any, grad: Tensor) -> Tensor:
        return grad / grad.size(2)


WEIGHT = nn.Parameter(noise(4))


@pytest.mark.parametrize(
    ("function", "in_dims", "out_dims", "message"),
    [
        (running_sum, 2, 2, "result 0 differs from a single-process run in"),
        (torch.mean, 2, "sum", "result 0 differs"),
        (WrongBackward.apply, 2, 2, "the gradient of tensor 0 differs"),
        (lambda x: x[:, :, :2], 2, 2, "to be a multiple of [67], got shape"),
        (lambda x: x[:, :1].expand(-1, 3, -1, -1), 1, 1, "differs from a single-process run in sh"),
        (lambda x: x * WEIGHT.exp(), 2, 2, "requires grad but wasn't passed as an argument"),
        (lambda x: (x, 1), 2, 2, "expected the function to return tensors"),
        (lambda x: x.mul_(2), 1, 1, "modifies an argument in place"),
        (lambda x: x.data.zero_(), 1, 1, "tensor 0 after the call differs"),
        (torch.sum, 2, 2, r"expected out_dims to be a valid dimension for shape \(\)"),
        (torch.sin, (2, 2), 2, "expected 1 entries in in_dims"),
        (torch.sin, 4, 2, "in_dims to be a valid dimension .*, got 4"),
        (torch.sin, (None,), 2, "expected sizes along in_dims"),
    ],
)
def test_wrong_declarations(function: Any, in_dims: Any, out_dims: Any, message: str) -> None:
    mapped = local_map(function, in_dims, out_dims, check=True)
    with pytest.raises(ArgumentError, match=message):
        on_mesh(lambda split: mapped(split().requires_grad_()), X, (2,))


def test_captured_tensors_can_be_passed_as_arguments() -> None:
    def captured(x: Tensor) -> Any:
        return local_map(lambda _: x, 2, 2)(x)

    with pytest.raises(ArgumentError, match="sharded tensor that wasn't passed as an argument"):
        on_mesh(lambda split: captured(split()), X, (2,))

    linear = nn.Linear(4, 4).double()
    parameters = dict(linear.named_parameters())
    mapped = local_map(lambda x, p: functional_call(linear, p, x), (2, None), 2)
    expected = torch.autograd.grad(linear(X).sin().sum(), linear.weight)

    def program(split: Any) -> None:
        actual = torch.autograd.grad(mapped(split(), parameters).sin().sum(), linear.weight)
        torch.testing.assert_close(actual, expected)

    on_mesh(program, X, (2,))


@accelerator.ranks(3)
def test_on_an_accelerator_without_a_host_sync() -> None:
    exchange, full = Exchange(Ring, RawDDPAdapter()), X.to(accelerator.device()).requires_grad_()
    x, mapped = shard(full, exchange, {2: "ring"}, zigzag=True), local_map(running_sum, 1, 1)
    mapped(x)
    with accelerator.host_syncs() as syncs:
        y = full_tensor(mapped(x))
        (grad,) = torch.autograd.grad(y.square().sum(), full)
    assert not syncs
    expected = running_sum(full)
    torch.testing.assert_close(
        [y, grad], [expected, *torch.autograd.grad(expected.square().sum(), full)]
    )
