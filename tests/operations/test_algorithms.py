"""Tests that use private thresholds to choose a collective's algorithm."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from collectives import Adapter, Exchange, Graph, Mesh, Ring
from collectives._operations import algorithms
from collectives._operations.algorithms import MAX_DIRECT_BYTES
from collectives.errors import ExchangeMismatch
from collectives.testing import Simulation, simulate
from collectives.topology import Cartesian, Topology
from tests.support.adjoint import check_adjoint
from tests.support.precision import check

SIZES = (1, 2, 3, 5)
LAYOUTS: list[tuple[Topology, str | None]] = [
    *((Ring(size, periodic=size != 3), None) for size in SIZES),
    (Graph(3, [(0, 1)]), None),
    (Mesh((1, 2), axes=("y", "x")), "x"),
    (Mesh((3, 2), axes=("y", "x"), periodic=(False, True)), "y"),
    (Mesh((3, 2), axes=("y", "x"), periodic=(False, True)), "x"),
]


@pytest.fixture(params=["direct", "ring", "doubling"])
def algorithm(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Force the algorithm, which normally depends on the sizes of the input and the group."""
    if request.param == "ring":
        monkeypatch.setattr(algorithms, "MAX_DIRECT_BYTES", 0)
    if request.param == "doubling":
        monkeypatch.setattr(algorithms, "MAX_DIRECT_RANKS", 1)
    return str(request.param)


def tensor(rank: int, *shape: int, dtype: torch.dtype = torch.float64) -> Tensor:
    generator = torch.Generator().manual_seed(rank + 1)
    return torch.randn(shape, dtype=torch.float64, generator=generator).to(dtype)


def group_ranks(topology: Topology, rank: int, axis: str | None) -> Sequence[int]:
    if axis is None:
        return range(topology.size)
    assert isinstance(topology, Cartesian)
    return topology.along(rank, axis)


def all_to_all_reference(xs: Sequence[Tensor], dim: int, cat_dim: int) -> list[Tensor]:
    parts = [x.tensor_split(len(xs), dim) for x in xs]
    return [torch.cat([local[q] for local in parts], cat_dim) for q in range(len(xs))]


# Each distributed call, with its reference on the list of all (5, 4) inputs.
Distributed = Callable[[Exchange, Tensor, "str | None"], Tensor]
OPERATIONS: dict[str, tuple[Distributed, Callable[[Sequence[Tensor]], Sequence[Tensor]]]] = {
    "all_gather": (
        lambda e, x, axis: e.all_gather({"a": [x.t()]}, -1, axis=axis, shapes="same")["a"][0],
        lambda xs: [torch.cat([x.t() for x in xs], 1)] * len(xs),
    ),
    "all_to_all": (
        lambda e, x, axis: e.all_to_all(x, axis=axis),
        lambda xs: all_to_all_reference(xs, 0, 0),
    ),
    "all_to_all, two dims": (
        lambda e, x, axis: e.all_to_all(x, 1, 0, axis=axis),
        lambda xs: all_to_all_reference(xs, 1, 0),
    ),
    "broadcast": (
        lambda e, x, axis: e.broadcast(x, 0, axis=axis),
        lambda xs: [xs[0] * 1 for _ in xs],
    ),
    "all_reduce": (
        lambda e, x, axis: e.all_reduce(x, axis=axis),
        lambda xs: [torch.stack(list(xs)).sum(0)] * len(xs),
    ),
    "all_reduce max": (
        lambda e, x, axis: e.all_reduce(x, "max", axis=axis),
        lambda xs: [torch.stack(list(xs)).amax(0)] * len(xs),
    ),
    "reduce_scatter mean": (
        lambda e, x, axis: e.reduce_scatter(x, op="mean", axis=axis),
        lambda xs: torch.stack(list(xs)).mean(0).tensor_split(len(xs)),
    ),
    "reduce_scatter max": (
        lambda e, x, axis: e.reduce_scatter(x, 1, "max", axis=axis),
        lambda xs: torch.stack(list(xs)).amax(0).tensor_split(len(xs), 1),
    ),
}


def with_ties(rank: int) -> Tensor:
    """Return an input in which some maxima are tied between ranks."""
    x = tensor(rank, 5, 4)
    x[:, 1] = 1.0 + rank % 2
    return x.requires_grad_()


def loss(result: Tensor, rank: int) -> Tensor:
    """Return a rank-specific loss that depends on every element."""
    weights = torch.linspace(1, 2, result.numel(), dtype=result.dtype).view(result.shape)
    return (rank + 1) * (weights * result.sin()).sum()


Results = dict[str, tuple[Tensor, Any]]  # the result and input gradient of each operation


def all_operations(adapter: Adapter, topology: Topology, axis: str | None) -> Results:
    exchange = Exchange(topology, adapter)
    found = {}
    for name, (call, _) in OPERATIONS.items():
        x = with_ties(exchange.rank)
        result = call(exchange, x * 1, axis)
        exchange.join(loss(result, exchange.rank)).backward()
        found[name] = result.detach(), x.grad
    return found


def single_process_reference(topology: Topology, axis: str | None) -> list[Results]:
    """Return each rank's expected result, and the gradient of the summed losses."""
    found: list[Results] = [{} for _ in range(topology.size)]
    for name, (_, reference) in OPERATIONS.items():
        xs = [with_ties(rank) for rank in range(topology.size)]
        results = []
        for rank in range(topology.size):
            ranks = group_ranks(topology, rank, axis)
            results.append(reference([xs[r] * 1 for r in ranks])[ranks.index(rank)])
        total = torch.stack([loss(y, rank) for rank, y in enumerate(results)]).sum()
        grads = torch.autograd.grad(total, xs, allow_unused=True)
        for rank, pair in enumerate(zip(results, grads, strict=True)):
            found[rank][name] = pair
    return found


@pytest.mark.sample(5)
@pytest.mark.usefixtures("algorithm", "payloads")
@pytest.mark.parametrize(("topology", "axis"), LAYOUTS, ids=str)
def test_values_and_gradients_match_a_single_process(topology: Topology, axis: str | None) -> None:
    simulation = Simulation(topology.size, seed=1)
    found = simulation.run(all_operations, topology, axis)
    torch.testing.assert_close(
        found, single_process_reference(topology, axis), rtol=1e-12, atol=1e-12
    )
    for rank, local in enumerate(found):
        first = found[group_ranks(topology, rank, axis)[0]]
        assert all(map(torch.equal, local["all_reduce"], first["all_reduce"]))


@pytest.mark.sample(4)
@pytest.mark.usefixtures("algorithm")
@pytest.mark.parametrize("size", SIZES)
def test_backward_is_the_adjoint_with_uneven_sizes(size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        x, uneven = tensor(exchange.rank, 5, 2), tensor(exchange.rank, exchange.rank % 3, 2)
        for operation in (
            lambda x, y: exchange.all_gather({"y": [y], "x": x}),
            lambda x, y: exchange.all_to_all((y, x), sizes=None),
            lambda x, y: exchange.reduce_scatter((x, x[:, 0]), sizes=[5] + [0] * (size - 1)),
            lambda x, y: exchange.broadcast(exchange.all_reduce((x, x[0]), "mean"), size - 1),
        ):
            check_adjoint(exchange, operation, x, uneven)

    simulate(size, program)


@pytest.mark.usefixtures("algorithm")
@pytest.mark.parametrize("size", SIZES)
def test_double_backward(size: int) -> None:
    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Ring, adapter)
        x = tensor(exchange.rank, 4).requires_grad_()
        value = exchange.join(exchange.all_reduce(exchange.all_gather(x**3)).square().sum())
        (grad,) = exchange.grad(value, x, create_graph=True, same_loss=False)
        assert grad is not None
        exchange.join(grad.sum()).backward()
        assert x.grad is not None
        return x.grad

    # The total loss is size * sum((size * x**3) ** 2).
    for rank, grad in enumerate(simulate(size, program)):
        torch.testing.assert_close(grad, 30 * size**3 * tensor(rank, 4) ** 4)


def test_mesh_rows_with_different_sizes_stay_in_step() -> None:
    def program(adapter: Adapter) -> float:
        exchange = Exchange(Mesh((2, 3), axes=("y", "x")), adapter)
        x = torch.ones(1 if exchange.rank < 3 else algorithms.MAX_DIRECT_BYTES)
        x = exchange.reduce_scatter(exchange.all_gather(x, axis="x"), axis="x")
        x = exchange.broadcast(exchange.all_reduce(x, axis="x"), 0, axis="x")
        return exchange.all_reduce(x[0], axis="y").item()

    assert simulate(6, program) == [18] * 6


@pytest.mark.usefixtures("algorithm")
@pytest.mark.parametrize("size", SIZES)
def test_results_do_not_alias_and_nothing_is_saved_for_backward(size: int) -> None:
    def program(adapter: Adapter) -> int:
        exchange = Exchange(Ring, adapter)
        x, kept = torch.ones(6, requires_grad=True), [0]
        with torch.autograd.graph.saved_tensors_hooks(lambda s: kept.append(s.nbytes), lambda s: s):
            results = [
                exchange.all_gather(x), exchange.reduce_scatter(x), exchange.all_reduce(x, "mean"),
                exchange.all_to_all(x), exchange.broadcast(x, 0),
            ]  # fmt: skip
        assert len({y.untyped_storage().data_ptr() for y in (x, *results)}) == 6
        return sum(kept)

    assert max(simulate(size, program)) <= 8  # Only the divisor of the mean is saved.


@pytest.mark.usefixtures("algorithm")
def test_skipped_backward_is_an_error_only_if_another_rank_runs_it() -> None:
    def program(adapter: Adapter, skipping: Sequence[int]) -> None:
        exchange = Exchange(Ring, adapter)
        loss = exchange.shift(torch.ones(3, requires_grad=True)).sum()
        total = exchange.all_reduce(torch.ones(5, requires_grad=True)).sum()
        (loss if exchange.rank in skipping else loss + total).backward()
        exchange.mark_step()

    simulate(3, program, [0, 1, 2])
    with pytest.raises(ExchangeMismatch, match=r"(?s)all_reduce.*exchange\.join\(loss\)"):
        simulate(3, program, [0])


@pytest.mark.sample("all_gather", "all_reduce, mean")
@pytest.mark.parametrize("name", ["all_gather", "all_reduce, mean", "reduce_scatter", "broadcast"])
def test_ring_algorithms_for_large_tensors(name: str) -> None:
    simulate(3, check, name, MAX_DIRECT_BYTES * 3 // 5)
