"""A small broadcast or scatter, or a call with only Python values, takes a single exchange."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import ExchangeError, ExchangeMismatch
from collectives.testing import simulate

BATCH = {"x": torch.arange(8.0).view(4, 2), "mask": torch.arange(4) > 1, "names": list("abcd")}
CALLS: dict[str, Callable[[Exchange], Any]] = {
    "broadcast": lambda e: e.broadcast(BATCH if e.rank == 1 else None, 1),
    "scatter": lambda e: e.scatter(BATCH if e.rank == 1 else None, 1, sizes=[1, 0, 3, 0]),
    "all_reduce": lambda e: e.all_reduce(1.5),
    "all_gather": lambda e: e.all_gather([0.5] * 1000 * e.rank),
}


def run(size: int, program: Callable[[Exchange], Any]) -> list[Any]:
    return simulate(size, lambda adapter: program(Exchange(Ring(), adapter)))


@pytest.mark.parametrize("name", CALLS)
def test_one_exchange_is_enough(name: str) -> None:
    def program(ring: Exchange) -> float:
        _ = CALLS[name](ring)
        return ring.stats()["exchanges"]

    assert run(4, program) == [1] * 4


def test_ranks_that_scatter_along_different_dims_get_an_error() -> None:
    with pytest.raises(ExchangeMismatch, match="dim"):
        run(2, lambda ring: ring.scatter(torch.ones(2, 2), 0, dim=ring.rank))


def test_reentrant_checkpoint_on_the_source_alone_is_an_error() -> None:
    def program(ring: Exchange) -> None:
        def block(x: Tensor) -> Tensor:
            return ring.broadcast(2 * x, 0)

        x = torch.ones(2, requires_grad=ring.rank == 0)
        _ = block(x) if ring.rank else checkpoint(block, x, use_reentrant=True)

    with pytest.raises(ExchangeMismatch, match="activation checkpoints differ"):
        run(2, program)


@pytest.mark.parametrize("name", ["broadcast", "all_reduce"])
def test_checkpoint_repeats_the_call_on_all_ranks(name: str) -> None:
    def program(ring: Exchange) -> Tensor | None:
        def block(x: Tensor) -> Tensor:
            y = x.square()
            _ = CALLS[name](ring)
            return y if ring.rank else y.square()  # Only rank 0 saves a tensor after the call.

        x = torch.ones((), requires_grad=True)
        ring.join(checkpoint(block, x, use_reentrant=False)).backward()
        return x.grad

    assert run(2, program) == [4, 2]


@dataclass
class Batch:
    x: Any


def errors_of(size, call):
    def program(ring):
        try:
            call(ring)
        except ExchangeError as error:
            return str(error)
        return ""

    return run(size, program)


@pytest.mark.parametrize("name", ["broadcast", "scatter"])
@pytest.mark.parametrize("size", [2, 3, 9])
@pytest.mark.parametrize("x", [torch.ones(9), "no tensors"], ids=["tensor", "value"])
@pytest.mark.parametrize("wrong", [None, Batch(None)], ids=["missing", "different"])
def test_every_rank_raises_if_one_has_the_wrong_placeholder(name, size, x, wrong):
    def call(ring):
        return getattr(ring, name)(wrong if ring.rank == 1 else Batch(x), 0)

    for error in errors_of(size, call):
        assert "sender's pytree is Batch" in error
        assert "Pass a placeholder" in error


def test_source_rejects_a_shape_that_the_receivers_reject():
    errors = errors_of(2, lambda ring: ring.broadcast(torch.empty(0, 2**57), 0))
    assert all("impossible shape" in error for error in errors)


@pytest.mark.parametrize("size", [3, 9])
def test_placeholders_only_have_to_match_for_a_custom_container(size):
    def program(ring):
        x = torch.arange(ring.rank + 2.0)
        assert ring.broadcast(Batch(x), 0).x.tolist() == [0, 1]
        assert size == 9 or ring.stats()["exchanges"] == 1
        placeholder = [{"x": x}, None, Batch(x)][ring.rank % 3]
        assert ring.broadcast(placeholder, 0)["x"].tolist() == [0, 1]

    run(size, program)


@pytest.mark.parametrize("shapes", ["discover", "same"])
@pytest.mark.parametrize("size", [1, 2, 9])
def test_source_gets_a_copy_of_its_values(shapes, size):
    def program(ring):
        rows = [[1], [2]]
        result = ring.broadcast(rows, 0, shapes=shapes)
        assert result == rows
        assert result[0] is not rows[0]

    run(size, program)


@pytest.mark.ranks(2, 3)
def test_all_ranks_can_fall_back_to_pytorch(rank):
    ring = Exchange(Ring(), RawDDPAdapter())
    objects = [None if rank else Batch(torch.arange(3))]
    with pytest.raises(ExchangeError, match="Pass a placeholder"):
        _ = ring.broadcast(objects[0], 0)
    dist.broadcast_object_list(objects, 0)
    assert objects[0].x.tolist() == [0, 1, 2]
