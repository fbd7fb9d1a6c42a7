"""An input's gradient counts an output that all ranks have only once, or we ask what's meant."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Mesh, Ring, functional
from collectives._engine import guards
from collectives.errors import ArgumentError
from collectives.nn import global_mean
from collectives.testing import simulate
from tests.support import accelerator

Total = Callable[[Exchange, Tensor], Tensor]
POSITIONS = torch.linspace(0.5, 2, 16, dtype=torch.float64)


def reduce_in_checkpoint(ring: Exchange, x: Tensor) -> Any:
    return checkpoint(lambda x: ring.all_reduce(x.sum()), x, use_reentrant=False)


# Each of these is the sum of all ranks' values, on every rank.
SUMS: dict[str, Total] = {
    "all_reduce": lambda ring, x: ring.all_reduce(x.sum()),
    "async": lambda ring, x: ring.all_reduce(x.sum(), async_op=True).wait(),
    "global_mean": lambda ring, x: global_mean(x, ring) * len(POSITIONS),
    "checkpoint": reduce_in_checkpoint,
}
TOTALS: dict[str, Total] = SUMS | {
    "all_gather": lambda ring, x: ring.all_gather(x).sum(),
    "functional": lambda _, x: functional.all_reduce(x.sum()),
    "broadcast": lambda ring, x: ring.broadcast(ring.all_gather(x).sum(), 0),
}


def own_positions(exchange: Exchange) -> Tensor:
    own = POSITIONS.tensor_split(exchange.size)[exchange.rank]
    return own.to(exchange.device, copy=True).requires_grad_()


def expected_derivatives() -> tuple[Tensor, Tensor]:
    u = POSITIONS.clone().requires_grad_()
    (first,) = torch.autograd.grad(u.pow(3).sum().log(), u, create_graph=True)
    (second,) = torch.autograd.grad(first.square().sum(), u)
    return first.detach(), second


def derivatives(exchange: Exchange, total: Total, **options: Any) -> tuple[Any, Any]:
    u = own_positions(exchange)
    (first,) = exchange.grad(total(exchange, u**3).log(), u, create_graph=True, **options)
    assert first is not None
    exchange.join(first.square().sum()).backward()
    return first.detach(), u.grad


def check_derivatives(results: list[tuple[Tensor, Tensor]]) -> None:
    found = [torch.cat(parts) for parts in zip(*results, strict=True)]
    assert_close(found, list(expected_derivatives()), rtol=0, atol=1e-12)


@pytest.mark.parametrize("name", TOTALS)
def test_gradient_of_a_total_asks(name: str) -> None:
    with pytest.raises(ArgumentError, match=r"3 ranks share.*True otherwise"):
        simulate(3, lambda adapter: derivatives(Exchange(Ring, adapter), TOTALS[name]))


@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("name", TOTALS)
def test_same_loss_counts_a_total_once(name: str, size: int) -> None:
    def program(adapter: Adapter) -> Any:
        return derivatives(Exchange(Ring, adapter), TOTALS[name], same_loss=True)

    check_derivatives(simulate(size, program))


@pytest.mark.parametrize("name", TOTALS)
def test_same_loss_does_not_depend_on_the_guards(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for point, function in inspect.getmembers(guards, inspect.isfunction):
        if function.__module__ == guards.__name__:
            monkeypatch.setattr(guards, point, lambda *_, **__: None)
    monkeypatch.setattr(guards, "at_join", lambda _, loss: loss)

    def program(adapter: Adapter, same_loss: bool | None) -> Any:
        return derivatives(Exchange(Ring, adapter), TOTALS[name], same_loss=same_loss)

    simulate(3, partial(program, same_loss=None))  # With the guards, this would raise an error.
    check_derivatives(simulate(3, partial(program, same_loss=True)))


@pytest.mark.parametrize("name", sorted(TOTALS.keys() - {"functional"}))
def test_torch_grad_of_a_total_asks(name: str) -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        u = own_positions(ring)
        torch.autograd.grad(TOTALS[name](ring, u**3), u)

    simulate(1, program)
    with pytest.raises(ArgumentError, match=r"torch.autograd.grad: .*Use exchange.grad"):
        simulate(3, program)


@accelerator.ranks(2)
def test_on_an_accelerator() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    found = derivatives(ring, SUMS["all_reduce"], same_loss=True)
    expected = [x.tensor_split(2)[ring.rank] for x in expected_derivatives()]
    assert_close(list(found), expected, check_device=False)

    u = own_positions(ring)
    with pytest.raises(ArgumentError, match="2 ranks share"):
        torch.autograd.grad(ring.all_reduce(u.sum()), u)


@pytest.mark.parametrize(
    "axes",
    [["x", "y", "z"], [("z", "y"), "x"], [("x", "y"), ("y", "z")], ["y", None], [None, "y"]],
    ids=str,
)
def test_means_over_axes_in_turn(axes: list[Any]) -> None:
    def total(grid: Exchange, x: Tensor) -> Tensor:
        x = x.sum() * grid.size
        for axis in axes:
            x = grid.all_reduce(x, "mean", axis=axis)
        return x

    def program(adapter: Adapter) -> Any:
        grid = Exchange(Mesh((2, 2, 2), axes=("x", "y", "z")), adapter)
        return derivatives(grid, total, same_loss=True)

    check_derivatives(simulate(8, program))


@pytest.mark.ranks(4)
def test_sums_over_two_process_groups(rank: int) -> None:
    groups = [dist.new_subgroups_by_enumeration(x)[0] for x in ([[0, 1], [2, 3]], [[0, 2], [1, 3]])]
    row, column = (Exchange(Ring, RawDDPAdapter(group)) for group in groups)
    u = torch.ones(1, requires_grad=True)
    total = column.all_reduce(row.all_reduce((rank * u).sum()))
    assert row.grad(total, u, same_loss=True)[0] == rank


@pytest.mark.parametrize("shape", [(2, 3), (3, 1)])
def test_each_replica_counts_its_own_total_once(shape: tuple[int, int]) -> None:
    def program(adapter: Adapter) -> Any:
        grid = Exchange(Mesh(shape, axes=("data", "x")), adapter)
        u = torch.tensor([1.0 + grid.rank], requires_grad=True)
        centered = u - global_mean(u, grid)
        return grid.grad(grid.all_reduce(centered.pow(3).sum(), axis="x"), u, same_loss=True)[0]

    u = torch.arange(1.0, shape[0] * shape[1] + 1, requires_grad=True)
    (expected,) = torch.autograd.grad((u - u.mean()).pow(3).sum(), u)
    assert_close(torch.cat(simulate(len(u), program)), expected)


def test_loss_that_the_last_stage_broadcasts() -> None:
    def program(adapter: Adapter, **options: Any) -> Any:
        ring = Exchange(Ring, adapter)
        u = torch.tensor(3.0, requires_grad=ring.rank == 0)
        loss = ring.broadcast(ring.permute(2 * u, [(0, 1)]) ** 2 if ring.rank < 2 else u, 1)
        return ring.grad(loss, [u] if ring.rank == 0 else [], **options)

    with pytest.raises(ArgumentError, match="2 ranks share"):
        simulate(2, program)
    assert simulate(2, partial(program, same_loss=True)) == [(24,), ()]


@pytest.mark.parametrize("uses_torch", [False, True])
def test_own_energy_with_a_synchronized_mean_needs_no_option(uses_torch: bool) -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        u = own_positions(ring)
        grad: Any = torch.autograd.grad if uses_torch else ring.grad
        return grad((u - global_mean(u, ring)).pow(3).sum(), u)[0]

    u = POSITIONS.clone().requires_grad_()
    (expected,) = torch.autograd.grad((u - u.mean()).pow(3).sum(), u)
    assert_close(torch.cat(simulate(3, program)), expected)


@pytest.mark.parametrize("uses_torch", [False, True])
def test_averaged_gradient_of_a_parameter(uses_torch: bool) -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        weight = nn.Parameter(torch.ones((), dtype=torch.float64))
        grad: Any = torch.autograd.grad if uses_torch else partial(ring.grad, same_loss=False)
        (gradient,) = grad(global_mean(weight * own_positions(ring), ring), weight)
        return ring.all_reduce(gradient, "mean")

    assert_close(simulate(3, program), [POSITIONS.mean()] * 3)


def test_positions_that_are_a_parameter_ask() -> None:
    def program(adapter: Adapter, **options: Any) -> Any:
        ring = Exchange(Ring, adapter)
        positions = nn.Parameter(own_positions(ring))
        return ring.grad(ring.all_reduce(positions.pow(3).sum()), positions, **options)[0]

    with pytest.raises(ArgumentError, match=r"3 ranks share.*True otherwise"):
        simulate(3, program)
    assert_close(torch.cat(simulate(3, partial(program, same_loss=True))), 3 * POSITIONS**2)


def test_parameter_behind_a_local_loss_needs_no_option() -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        u = nn.Parameter(own_positions(ring))
        return ring.grad((u - global_mean(u, ring)).square().sum(), u)[0]

    assert_close(torch.cat(simulate(3, program)), 2 * (POSITIONS - POSITIONS.mean()))


def test_outputs_that_differ_are_summed() -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        u = torch.ones(1, requires_grad=True)
        return ring.grad((ring.rank + 1) * ring.all_gather(u).sum(), u, same_loss=False)

    assert simulate(3, program) == [(6,)] * 3


class Learner(nn.Module):
    """Takes two inner steps of MAML and returns the loss after them."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.tensor(0.7, dtype=torch.float64))

    def forward(self, x: Tensor, mean: Any, grad: Any) -> Any:
        fast: Tensor = self.weight
        for _ in range(2):
            fast = fast - 0.1 * grad(mean((fast * x).sin()), fast)
        return mean((fast * x - 1).square())


@pytest.mark.ranks(3, timeout=60)
def test_hint_keeps_maml_right() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    model = DistributedDataParallel(Learner())
    x = own_positions(ring).detach()
    mean = partial(global_mean, exchange=ring)

    def grad(loss: Tensor, fast: Tensor, **options: Any) -> Any:
        return ring.all_reduce(ring.grad(loss, fast, create_graph=True, **options)[0], "mean")

    with pytest.raises(ArgumentError, match=r"same_loss=False if [^;]* average this gradient"):
        model.module(x, mean, grad)
    ring.mark_step()
    ring.join(model(x, mean, partial(grad, same_loss=False))).backward()

    reference = Learner()
    reference(
        POSITIONS, torch.mean, lambda y, x: torch.autograd.grad(y, x, create_graph=True)[0]
    ).backward()
    assert_close(model.module.weight.grad, reference.weight.grad)

    def summed_grad(loss: Tensor, fast: Tensor) -> Any:  # The hint's other half.
        return ring.all_reduce(ring.grad(loss, fast, create_graph=True, same_loss=True)[0])

    model.zero_grad()
    ring.join(model(x, mean, summed_grad)).backward()
    assert_close(model.module.weight.grad, reference.weight.grad)


def test_megatron_style_total_already_counts_once() -> None:
    def program(adapter: Adapter) -> Any:
        ring = Exchange(Ring, adapter)
        u = torch.ones(1, requires_grad=True)
        return ring.grad(functional.all_reduce(u.sum(), same_loss=True), u, same_loss=True)

    assert simulate(3, program) == [(1,)] * 3


def test_gather_along_another_axis_than_the_sum_cannot_be_counted() -> None:
    def program(adapter: Adapter, divides: bool) -> Any:
        grid = Exchange(Mesh((2, 2), axes=("data", "x")), adapter)
        u = torch.ones(1, requires_grad=True)
        total = grid.all_reduce((grid.rank + 1) * grid.all_gather(u, axis="data").sum(), axis="x")
        return grid.grad(total / 2 if divides else total, u, same_loss=not divides)

    with pytest.raises(ArgumentError, match="can't tell how many ranks"):
        simulate(4, program, False)
    assert simulate(4, program, True) == [(4,), (6,), (4,), (6,)]


def sum_by_hand(ring: Exchange, x: Tensor) -> Any:
    return sum(block for _, block in ring.ring_pass(x.sum()))


def compiled_sum(ring: Exchange, x: Tensor) -> Any:
    return torch.compile(SUMS["all_reduce"], backend="aot_eager")(ring, x)


@pytest.mark.ranks(3, timeout=120)
@pytest.mark.parametrize(
    ("total", "same_loss"),
    [(sum_by_hand, True), pytest.param(compiled_sum, None, marks=pytest.mark.slow)],
)
def test_copies_that_we_cannot_count(total: Total, same_loss: bool | None) -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    u = own_positions(ring)
    energy = total(ring, u**3).log()
    with pytest.raises(
        ArgumentError, match=r"Pass same_loss=False and, [^.]* divide the output by"
    ):
        ring.grad(energy, u, same_loss=same_loss)
    (gradient,) = ring.grad(energy / 3, u, same_loss=False)
    assert_close(gradient, expected_derivatives()[0].tensor_split(3)[ring.rank])


@pytest.mark.slow
@pytest.mark.ranks(2, timeout=120)
def test_compiled_metric_needs_no_option() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    u = own_positions(ring)
    assert_close(compiled_sum(ring, u.detach()), POSITIONS.sum())
    assert_close(ring.grad(ring.shift(u).square().sum(), u)[0], 2 * u)
