"""A rank never gets a later call's data because an argument left it out of the current call."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import pytest
import torch
from torch import Tensor
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Graph, Mesh, Ring, Schedule
from collectives.errors import ExchangeMismatch
from collectives.testing import simulate
from tests.support import accelerator

EARLIER = r"the number of earlier \w+ exchanges differs: \d on rank 0, but \d on rank 1"
IDLE_THEN_SWAP = Schedule.cycle([Graph(2, []), Graph(2, [(0, 1), (1, 0)])])
COLUMN = Mesh((2, 1), axes=("y", "x"), periodic=True)
BOTH_AXES = {0: "y", 1: "x"}


def value(rank: int, call: int) -> Tensor:
    return torch.full((3, 3), 10.0 * call + rank)


class Operation(NamedTuple):
    """A call in which ranks 0 and 1 swap data if its last argument is 1, but not if it's 0.

    Args:
        topology: The topology to make the call on.
        call: Returns a scalar from the result.
        weights: How much of this rank's input and of the peer's is in that scalar after a swap.
    """

    topology: Any
    call: Callable[[Exchange, Tensor, int], Tensor]
    weights: tuple[float, float] = (0, 1)


def permute(exchange: Exchange, x: Tensor, swaps: int) -> Tensor:
    return exchange.permute(x, [(0, swaps), (1, 1 - swaps)])[0, 0]


def gossip(exchange: Exchange, x: Tensor, step: int) -> Tensor:
    exchange.gossip_([x], step)
    return x[0, 0]


def halo_exchange(exchange: Exchange, x: Tensor, width: int) -> Tensor:
    return exchange.halo_exchange(x, BOTH_AXES, {0: width, 1: 1}, "circular")[0, 0]


def halo_reduce(exchange: Exchange, x: Tensor, width: int) -> Tensor:
    return exchange.halo_reduce(x, BOTH_AXES, {0: width, 1: 1}, "circular")[0, 0]


OPERATIONS = {
    "shift": Operation(Ring(2), lambda e, x, k: e.shift(x, k)[0, 0]),
    "async": Operation(Ring(2), lambda e, x, k: e.shift(x, k, async_op=True).wait()[0, 0]),
    "pytree": Operation(Ring(2), lambda e, x, k: e.shift((x, "text"), k)[0][0, 0]),
    "number": Operation(Ring(2), lambda e, x, k: torch.tensor(e.shift(x[0, 0].item(), k))),
    "discover": Operation(Ring(2), lambda e, x, k: e.shift(x, k, shapes="discover")[0, 0]),
    "vmap": Operation(Ring(2), lambda e, x, k: torch.vmap(partial(e.shift, offset=k))(x)[0, 0]),
    "permute": Operation(Ring(2), permute),
    "permute on some ranks": Operation(Ring(3), permute),
    "neighbor_all_reduce": Operation(
        IDLE_THEN_SWAP, lambda e, x, k: e.neighbor_all_reduce(x, step=k)[0, 0], (0.5, 0.5)
    ),
    "gossip_": Operation(IDLE_THEN_SWAP, gossip, (0.5, 0.5)),
    "halo_exchange": Operation(COLUMN, halo_exchange),
    "halo_reduce": Operation(COLUMN, halo_reduce, (3, 6)),
}


def call_twice(adapter: Adapter, operation: Operation, *, agrees: bool) -> float | None:
    """Pass 0 and 1, in the opposite order on rank 1 unless ``agrees``. Return the swap's result."""
    exchange = Exchange(operation.topology, adapter)
    arguments = [1, 0] if exchange.rank == 1 else [0, 1]
    if agrees:
        arguments = exchange.broadcast(torch.tensor(arguments), src=0).tolist()
    if exchange.rank == 2:
        exchange.permute(None, [])
        return None
    results = {
        argument: operation.call(exchange, value(exchange.rank, call), argument)
        for call, argument in enumerate(arguments)
    }
    return results[1].item()


@pytest.mark.parametrize("name", OPERATIONS)
def test_ranks_skip_each_other_in_different_calls(name: str) -> None:
    operation = OPERATIONS[name]
    with pytest.raises(ExchangeMismatch, match=f"(?s){EARLIER}.*broadcast it first"):
        simulate(operation.topology.size, partial(call_twice, agrees=False), operation)


@pytest.mark.parametrize("name", OPERATIONS)
def test_broadcasting_the_argument_gives_the_right_data(name: str) -> None:
    operation = OPERATIONS[name]
    own, peer = operation.weights
    results = simulate(operation.topology.size, partial(call_twice, agrees=True), operation)
    assert results[:2] == [own * 10 + peer * 11, own * 11 + peer * 10]


def test_a_rank_without_peers_has_to_make_the_call() -> None:
    def program(adapter: Adapter, *, skips: bool) -> list[float]:
        line = Exchange(Ring(3, periodic=False), adapter)
        x = torch.tensor(line.rank + 1.0)
        far = torch.tensor(0.0) if skips and line.rank == 1 else line.shift(x, 2)
        return [far.item(), line.shift(x).item()]

    with pytest.raises(ExchangeMismatch, match=r"make the call .*nothing to send"):
        simulate(3, partial(program, skips=True))
    assert simulate(3, partial(program, skips=False)) == [[0, 0], [0, 1], [1, 2]]


@pytest.mark.slow
@pytest.mark.parametrize("compiled", [[0], [1], [0, 1]], ids=["first", "second", "both"])
@pytest.mark.parametrize("name", ["shift", "permute", "neighbor_all_reduce", "halo_exchange"])
@pytest.mark.ranks(2, timeout=120)
def test_compiled_calls_are_counted(name: str, compiled: list[int], rank: int) -> None:
    operation = OPERATIONS[name]
    if rank in compiled:
        call = torch.compile(operation.call, backend="aot_eager", fullgraph=True)
        operation = operation._replace(call=call)
    own, peer = operation.weights
    expected = own * (10 + rank) + peer * (11 - rank)
    assert call_twice(RawDDPAdapter(), operation, agrees=True) == expected
    with pytest.raises(ExchangeMismatch, match="number of earlier"):
        call_twice(RawDDPAdapter(), operation, agrees=False)


# ---- correct programs ----------------------------------------------------------------------------


def test_rows_make_different_numbers_of_calls() -> None:
    def program(adapter: Adapter) -> float:
        mesh = Exchange(Mesh((2, 3), axes=("y", "x"), periodic=True), adapter)
        x = torch.tensor([float(mesh.rank)])
        for _ in range(1 + mesh.rank // 3):
            x = mesh.shift(x, axis="x")
            x = mesh.permute(x, [(0, 0), (1, 1), (2, 2)], axis="x")
            x = mesh.halo_exchange(x, {0: "x"}, 1, "circular")[1:2]
        x = mesh.halo_exchange(x, {0: "y"}, 1, "circular")[:1]
        x = mesh.permute(x, [(0, 1), (1, 0)], axis="y")
        return mesh.shift(x, axis="y").item()

    assert simulate(6, program) == [4, 5, 3, 2, 0, 1]


def test_ranks_that_are_not_listed_may_skip_a_permute_or_make_it() -> None:
    def program(adapter: Adapter) -> float:
        ring = Exchange(Ring, adapter)
        x = ring.shift(torch.tensor(float(ring.rank)), 0)
        if ring.rank < 3:
            x = x + ring.permute(x, [(1, 0)])
        if ring.rank > 1:
            x = x + ring.permute(x, [(3, 2)])
        return ring.permute(x, [(0, 1), (1, 2), (2, 3), (3, 0)]).item()

    assert simulate(4, program) == [3, 1, 1, 5]


def test_ranks_split_a_call_into_different_numbers_of_exchanges() -> None:
    def program(adapter: Adapter) -> list[Any]:
        line = Exchange(Ring(4, periodic=False), adapter)
        trees = ["long" * 10_000, torch.ones(1), None, None]
        discovered = line.shift(trees[line.rank], shapes="discover")
        sent = None if line.rank else torch.ones(1)
        like: Any = torch.ones(1) if line.rank == 1 else {}
        line.shift({} if sent is None else sent, like=like)
        return [discovered, line.shift(line.rank)]

    results = simulate(4, program)
    assert results == [[None, None], ["long" * 10_000, 0], [torch.ones(1), 1], [None, 2]]


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_a_rank_without_peers_does_not_recompute_its_checkpoint(use_reentrant: bool) -> None:
    def program(adapter: Adapter) -> Any:
        line = Exchange(Ring(3, periodic=False), adapter)
        x = torch.tensor(line.rank + 1.0, requires_grad=True)
        far = checkpoint(lambda x: line.shift(x, 2).square(), x, use_reentrant=use_reentrant)
        if line.rank != 1:
            line.join(far).backward()
        assert line.shift(x.detach()) == line.rank
        return x.grad

    first, middle, _ = simulate(3, program)
    assert (first, middle) == (2, None)


@accelerator.ranks(3)
def test_only_some_ranks_have_tensors_on_both_devices(rank: int) -> None:
    line = Exchange(Ring(3, periodic=False), RawDDPAdapter())
    tree = [torch.ones(1), torch.ones(1, device=line.device)] if rank == 0 else [torch.ones(1)]
    line.shift(tree, shapes="discover")
    x = torch.tensor(rank + 1.0, device=line.device)
    assert_close(line.shift(x), x - 1)
