"""Collective operations, against one process that has what all ranks have."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Graph, Mesh, Ring
from collectives.errors import ArgumentError, DeadExchange, TopologyError
from collectives.operations import collective
from collectives.testing import Simulation, check_adjoint, simulate
from collectives.topology import Cartesian, Topology

SIZES = (1, 2, 3, 5)
LINES: list[tuple[Topology, str | None]] = [
    *((Ring(size, periodic=size != 3), None) for size in SIZES),
    (Graph(3, [(0, 1)]), None),
    (Mesh((1, 2), axes=("y", "x")), "x"),
    (Mesh((3, 2), axes=("y", "x"), periodic=(False, True)), "y"),
    (Mesh((3, 2), axes=("y", "x"), periodic=(False, True)), "x"),
]


@pytest.fixture(params=["one exchange", "round a ring"])
def way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """How data travels: by default its size decides."""
    if request.param == "round a ring":
        monkeypatch.setattr(collective, "MAX_DIRECT_BYTES", 0)
    return str(request.param)


def tensor(rank: int, *shape: int, dtype: torch.dtype = torch.float64) -> Tensor:
    generator = torch.Generator().manual_seed(rank + 1)
    return torch.randn(shape, dtype=torch.float64, generator=generator).to(dtype)


def ranks_of_line(topology: Topology, rank: int, axis: str | None) -> Sequence[int]:
    if axis is None:
        return range(topology.size)
    assert isinstance(topology, Cartesian)
    return topology.along(axis, rank)


def swapped(xs: Sequence[Tensor], dim: int, cat_dim: int) -> list[Tensor]:
    parts = [x.tensor_split(len(xs), dim) for x in xs]
    return [torch.cat([mine[q] for mine in parts], cat_dim) for q in range(len(xs))]


# What a rank calls, and what it means for the list of all ranks' tensors, of 5 x 4 elements.
Distributed = Callable[[Exchange, Tensor, "str | None"], Tensor]
OPERATIONS: dict[str, tuple[Distributed, Callable[[Sequence[Tensor]], Sequence[Tensor]]]] = {
    "all_gather": (
        lambda e, x, axis: e.all_gather({"a": [x.t()]}, -1, axis=axis, shapes="same")["a"][0],
        lambda xs: [torch.cat([x.t() for x in xs], 1)] * len(xs),
    ),
    "all_to_all": (lambda e, x, axis: e.all_to_all(x, axis=axis), lambda xs: swapped(xs, 0, 0)),
    "all_to_all, two dims": (
        lambda e, x, axis: e.all_to_all(x, 1, 0, axis=axis),
        lambda xs: swapped(xs, 1, 0),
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


def some_equal(rank: int) -> Tensor:
    """Values of which some are largest on several ranks."""
    x = tensor(rank, 5, 4)
    x[:, 1] = 1.0 + rank % 2
    return x.requires_grad_()


def loss(result: Tensor, rank: int) -> Tensor:
    """A loss of its own for each rank, that weighs every element."""
    weights = torch.linspace(1, 2, result.numel(), dtype=result.dtype).view(result.shape)
    return (rank + 1) * (weights * result.sin()).sum()


Results = dict[str, tuple[Tensor, Tensor]]  # of each operation: what it returns, and a gradient


def all_operations(adapter: Adapter, topology: Topology, axis: str | None) -> Results:
    exchange = Exchange(topology, adapter)
    found = {}
    for name, (call, _) in OPERATIONS.items():
        x = some_equal(exchange.rank)
        result = call(exchange, x * 1, axis)
        exchange.join(loss(result, exchange.rank)).backward()
        assert x.grad is not None
        found[name] = result.detach(), x.grad
    return found


def on_one_process(topology: Topology, axis: str | None) -> list[Results]:
    """Return the same for all ranks; gradients are those of the sum of all ranks' losses."""
    found: list[Results] = [{} for _ in range(topology.size)]
    for name, (_, reference) in OPERATIONS.items():
        xs = [some_equal(rank) for rank in range(topology.size)]
        results = []
        for rank in range(topology.size):
            ranks = ranks_of_line(topology, rank, axis)
            results.append(reference([xs[r] * 1 for r in ranks])[ranks.index(rank)])
        total = torch.stack([loss(y, rank) for rank, y in enumerate(results)]).sum()
        grads = torch.autograd.grad(total, xs, materialize_grads=True)
        for rank, pair in enumerate(zip(results, grads, strict=True)):
            found[rank][name] = pair
    return found


@pytest.mark.usefixtures("way")
@pytest.mark.parametrize("tags", [True, False])
@pytest.mark.parametrize(("topology", "axis"), LINES, ids=str)
def test_values_and_gradients_are_those_of_one_process(
    topology: Topology, axis: str | None, tags: bool
) -> None:
    simulation = Simulation(topology.size, seed=1, tags=tags)
    found = simulation.run(all_operations, topology, axis)
    torch.testing.assert_close(found, on_one_process(topology, axis), rtol=1e-12, atol=1e-12)
    for rank, mine in enumerate(found):
        first = found[ranks_of_line(topology, rank, axis)[0]]
        assert all(map(torch.equal, mine["all_reduce"], first["all_reduce"])), "other bits"


@pytest.mark.usefixtures("way")
@pytest.mark.parametrize("size", SIZES)
def test_every_backward_is_the_adjoint_and_uneven_sizes_are_asked_for(size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        x, uneven = tensor(exchange.rank, 5, 2), tensor(exchange.rank, exchange.rank % 3, 2)
        for operation in (
            lambda x, y: exchange.all_gather({"y": [y], "x": x}),
            lambda x, y: exchange.all_to_all((y, x), sizes=None),
            lambda x, y: exchange.reduce_scatter([x, x[:, 0]], sizes=[5] + [0] * (size - 1)),
            lambda x, y: exchange.broadcast(exchange.all_reduce((x, x[0]), "mean"), size - 1),
        ):
            check_adjoint(exchange, operation, x, uneven)

    simulate(size, program)


@pytest.mark.usefixtures("way")
@pytest.mark.parametrize("size", SIZES)
def test_gradients_can_be_differentiated_again(size: int) -> None:
    def program(adapter: Adapter) -> Tensor:
        exchange = Exchange(Ring, adapter)
        x = tensor(exchange.rank, 4).requires_grad_()
        value = exchange.join(exchange.all_reduce(exchange.all_gather(x**3)).square().sum())
        (grad,) = torch.autograd.grad(value, x, create_graph=True)
        exchange.join(grad.sum()).backward()
        assert x.grad is not None
        return x.grad

    # The value of each rank is the square of size * x**3, summed over all x; there are size ranks.
    for rank, grad in enumerate(simulate(size, program)):
        torch.testing.assert_close(grad, 30 * size**3 * tensor(rank, 4) ** 4)


@pytest.mark.parametrize("size", SIZES)
def test_heads_are_split_and_tokens_joined_and_back(size: int) -> None:
    """deepspeedai/DeepSpeed#6392: neither 7 heads nor the tokens divide evenly."""
    tokens = [3 + rank for rank in range(size)]
    whole = tensor(0, sum(tokens), 7, 2)

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        mine = whole.split(tokens)[exchange.rank]
        heads = exchange.all_to_all(mine, 1, 0)
        assert torch.equal(heads, whole.tensor_split(size, 1)[exchange.rank])
        assert torch.equal(exchange.all_to_all(heads, 0, 1, sizes=tokens), mine)

    simulate(size, program)


def test_each_rank_sends_as_much_as_it_likes_to_each() -> None:
    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Ring, adapter)
        sizes = [(exchange.rank + 2 * q) % 4 for q in range(3)]
        mine = torch.full((sum(sizes),), exchange.rank)
        return exchange.all_to_all(mine, sizes=sizes).tolist()

    assert simulate(3, program) == [[1, 2, 2], [0, 0, 1, 1, 1], [1, 2, 2]]


def test_sizes_cost_one_exchange_unless_they_are_known() -> None:
    def program(adapter: Adapter) -> list[float]:
        exchange = Exchange(Ring, adapter)
        found = []
        known: list[dict[str, Any]] = [{}, {"shapes": "same"}, {"sizes": [2, 2]}]
        for options in known:
            exchange.all_gather(torch.ones(2), **options)
            found.append(exchange.stats()["exchanges"])
        return found

    assert simulate(2, program) == [[2, 3, 4]] * 2


@pytest.mark.usefixtures("way")
@pytest.mark.parametrize("size", SIZES)
def test_results_are_new_tensors_and_nothing_is_kept_for_backward(size: int) -> None:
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

    assert max(simulate(size, program)) <= 8  # the divisor of the mean


@pytest.mark.usefixtures("way")
@pytest.mark.parametrize("needed", [True, False])
def test_a_metric_under_grad_needs_no_backward_but_a_loss_does(needed: bool) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        loss = exchange.shift(torch.ones(3, requires_grad=True)).sum()
        exchange.all_reduce(torch.ones(5, requires_grad=needed))
        loss.backward()
        exchange.mark_step()

    if not needed:
        simulate(3, program)
        return
    with pytest.raises(DeadExchange, match="all_reduce"):
        simulate(3, program)


@pytest.mark.ranks(2, timeout=200)
def test_they_stand_in_one_compiled_graph(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter())

    def step(x: Tensor) -> Tensor:
        y = exchange.all_to_all(exchange.all_gather(x * 2, shapes="same"), 1, 0, shapes="same")
        y = exchange.reduce_scatter(exchange.all_reduce(y, "mean"))
        return exchange.join(exchange.broadcast(y, 1).sin().sum())

    results = []
    for function in (step, torch.compile(step, fullgraph=True, backend="aot_eager")):
        x = tensor(rank, 4, 2).requires_grad_()
        value = function(x)
        value.backward()
        results.append((value.detach(), x.grad))
    torch.testing.assert_close(results[0], results[1])


ONES = torch.ones(4)
REFUSALS: dict[str, tuple[Callable[[Any], object], str]] = {
    "a number": (lambda e: e.all_gather({"a": ONES[0]}), r"dim 0, got shape \(\)"),
    "no such dim": (lambda e: e.all_to_all(ONES, 0, -2), "dim -2"),
    "a name for a dim": (lambda e: e.all_gather(ONES, "x"), "dim must be an int, got 'x'"),
    "no tensor": (lambda e: e.all_reduce([1.0]), "float at tree"),
    "sparse": (lambda e: e.all_reduce(ONES.to_sparse()), "layout"),
    "shapes": (lambda e: e.all_gather(ONES, shapes="even"), "got 'even'"),
    "too many sizes": (lambda e: e.reduce_scatter(ONES, sizes=[1] * 9), "ints from 0 on"),
    "sizes below 0": (lambda e: e.all_to_all(ONES, sizes=[-1] * e.size), "ints from 0 on"),
    "no sizes": (lambda e: e.all_to_all(ONES, sizes=3), "got 3"),
    "sizes that do not fit": (lambda e: e.all_gather(ONES, sizes=[3] * e.size), "tensor has 4"),
    "parts that do not fit": (lambda e: e.reduce_scatter(ONES, sizes=[3] * e.size), "tensor has 4"),
    "no such op": (lambda e: e.all_reduce(ONES, "min"), "got 'min'"),
    "a mean of integers": (lambda e: e.all_reduce(ONES.long(), "mean"), "int64 have no mean"),
    "a sum of flags": (lambda e: e.reduce_scatter(ONES.bool()), "bool have no sum"),
    "a largest complex number": (lambda e: e.all_reduce(ONES + 1j, "max"), "have no max"),
    "no such source": (lambda e: e.broadcast(ONES, e.size), "source must be in 0"),
    "a flag for a source": (lambda e: e.broadcast(ONES, False), "got False"),
}


@pytest.mark.parametrize("size", [1, 2])
def test_bad_input_is_refused_before_anything_is_sent(size: int) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(lambda size: Mesh((1, size), axes=("y", "x")), adapter)
        for call, text in REFUSALS.values():
            with pytest.raises(ArgumentError, match=text):
                call(exchange)
        with pytest.raises(TopologyError, match="'y', 'x'"):
            exchange.all_gather(ONES, axis="z")
        assert exchange.stats()["exchanges"] == 0

    simulate(size, program)


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.bits8, torch.bool, torch.int16])
def test_all_data_types_are_gathered(dtype: torch.dtype) -> None:
    def program(adapter: Adapter) -> list[int]:
        exchange = Exchange(Ring, adapter)
        x = torch.tensor([exchange.rank, 1], dtype=torch.uint8).view(dtype)
        return exchange.broadcast(exchange.all_gather(x), 0).view(torch.uint8).tolist()

    assert simulate(2, program) == [[0, 1, 1, 1]] * 2
