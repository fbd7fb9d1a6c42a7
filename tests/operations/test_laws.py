"""Tests the invariants of the library for every operation, on 1, 2, 3 and 5 ranks."""

from __future__ import annotations

import os
import shutil

import pytest
import torch
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.testing import Simulation, Traffic
from tests.support.operations import OPERATIONS, Operation, example, reference, weights

SIZES = (1, 2, 3, 5)


def check(adapter: Adapter, name: str) -> None:
    """Compare the values and gradients of an operation with those of one process."""
    ring, operation = Exchange(Ring, adapter), OPERATIONS[name]
    inputs = [example(rank, ring.size).requires_grad_() for rank in range(ring.size)]
    results = [operation.reference(inputs, rank) for rank in range(ring.size)]
    gradients = torch.autograd.grad(results, inputs, list(map(weights, results)), allow_unused=True)
    x = example(ring.rank, ring.size).requires_grad_()
    y = operation.call(ring, x)
    expected = results[ring.rank]
    assert torch.equal(y, expected) if operation.exact else torch.allclose(y, expected, atol=1e-12)
    ring.join((weights(y) * y).sum()).backward()
    torch.testing.assert_close(x.grad, gradients[ring.rank], atol=1e-12, rtol=1e-12)
    with torch.no_grad():
        assert torch.equal(operation.call(ring, x), y)


@pytest.mark.parametrize("tags", [True, False], ids=["tags", "order"])
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("name", OPERATIONS)
def test_values_and_gradients_match_single_process(name: str, size: int, tags: bool) -> None:
    Simulation(size, seed=size, tags=tags).run(check, name)


@pytest.mark.parametrize("same_host", ["on", "off"])
@pytest.mark.ranks(*SIZES, timeout=60)
def test_values_and_gradients_on_real_ranks(
    same_host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECTIVES_SAME_HOST", same_host)
    for name in OPERATIONS:
        check(RawDDPAdapter(), name)


def results_do_not_alias_inputs(adapter: Adapter, operation: Operation) -> None:
    ring = Exchange(Ring, adapter)
    x = example(ring.rank, ring.size)
    before, y = x.clone(), operation.call(ring, x)
    y.add_(1)
    assert torch.equal(x, before)


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("name", OPERATIONS)
def test_results_never_share_memory_with_the_input(name: str, size: int) -> None:
    """This must also hold on a single rank, where nothing is sent."""
    Simulation(size).run(results_do_not_alias_inputs, OPERATIONS[name])


@pytest.mark.parametrize("name", ["shift", "exchange", "neighbor_allreduce", "halo_exchange"])
def test_traffic_per_rank_is_independent_of_the_world_size(name: str) -> None:
    def traffic_of_rank_0(size: int) -> list[Traffic]:
        simulation = Simulation(size)
        simulation.run(
            lambda adapter: OPERATIONS[name].call(Exchange(Ring, adapter), example(0, 1))
        )
        return [traffic for (source, _), traffic in simulation.traffic.items() if source == 0]

    assert traffic_of_rank_0(4) == traffic_of_rank_0(64) != []


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("name", OPERATIONS)
def test_unused_result_leaves_the_gradient_none(name: str, size: int) -> None:
    def program(adapter: Adapter) -> None:
        ring = Exchange(Ring, adapter)
        x = example(ring.rank, size).requires_grad_()
        OPERATIONS[name].call(ring, x * torch.nan)
        ring.join(torch.ones((), requires_grad=True)).backward()
        assert x.grad is None

    Simulation(size).run(program)


def ignored_by_rank_0(adapter: Adapter, operation: Operation) -> Tensor | None:
    ring = Exchange(Ring, adapter)
    x = example(ring.rank, ring.size).requires_grad_()
    y = operation.call(ring, x)
    loss = x.sum() if ring.rank == 0 else (weights(y) * y).sum()
    ring.join(loss).backward()
    ring.shift(x)  # The ranks must still be in step.
    return x.grad


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("name", OPERATIONS)
def test_rank_with_unused_result_participates_in_backward(name: str, size: int) -> None:
    """Every rank runs the same backward exchanges, regardless of its autograd graph."""
    operation = OPERATIONS[name]
    inputs = [example(rank, size).requires_grad_() for rank in range(size)]
    results = [operation.reference(inputs, rank) for rank in range(size)]
    losses = [inputs[0].sum(), *((weights(y) * y).sum() for y in results[1:])]
    expected = torch.autograd.grad(torch.stack(losses).sum(), inputs, allow_unused=True)
    actual = Simulation(size).run(ignored_by_rank_0, operation)
    torch.testing.assert_close(actual, expected, atol=1e-12, rtol=1e-12)


def compiled(adapter: Adapter, name: str, backend: str) -> None:
    torch.compiler.reset()
    ring, operation = Exchange(Ring, adapter), OPERATIONS[name]

    def step(x: Tensor) -> Tensor:
        ring.shift(x)  # The compiler must not eliminate this unused exchange.
        y = operation.call(ring, x)
        return ring.join((weights(y) * y).sum())

    _, results, gradients = reference(operation, ring.size)
    x = example(ring.rank, ring.size).requires_grad_()
    loss = torch.compile(step, fullgraph=True, backend=backend)(x)
    loss.backward()
    expected = results[ring.rank]
    assert torch.allclose(loss, (weights(expected) * expected).sum())
    assert x.grad is not None
    assert torch.allclose(x.grad, gradients[ring.rank], atol=1e-12)


COMPILED = [(name, "aot_eager") for name, row in OPERATIONS.items() if row.compiles]
NEEDS_COMPILER = pytest.mark.skipif(
    not shutil.which(os.environ.get("CXX", "c++")), reason="Inductor needs a C++ compiler"
)


@pytest.mark.parametrize(
    ("name", "backend"), [*COMPILED, pytest.param("exchange", "inductor", marks=NEEDS_COMPILER)]
)
def test_compiles_without_graph_breaks(name: str, backend: str) -> None:
    Simulation(1).run(compiled, name, backend)


@pytest.mark.ranks(2, 3, timeout=100)
def test_compiled_operations_on_real_ranks() -> None:
    for name in ("exchange", "all_reduce"):
        compiled(RawDDPAdapter(), name, "aot_eager")
