"""Loops over uneven numbers of batches: they end on all ranks at once, or say why not."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Literal

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Graph, Ring, even_steps
from collectives.errors import (
    ArgumentError,
    ContextError,
    ExchangeError,
    ExchangeMismatch,
)
from collectives.testing import Simulation, simulate

When = Literal["first", "last"]


def batches(rank: int) -> list[int | None]:
    """Another number on each rank: 4, 6, 3, 5, 7, 4, ...; one of them is None."""
    return [None, *[10 * rank + i for i in range(1, (4, 6, 3, 5, 7)[rank % 5])]]


@pytest.mark.parametrize("sized", [(True,), (False,), (True, False)], ids=str)
@pytest.mark.parametrize("when", ["first", "last"])
@pytest.mark.parametrize("size", [1, 2, 3, 5, 7])
def test_all_ranks_make_the_same_number_of_steps(
    size: int, when: When, sized: tuple[bool, ...]
) -> None:
    def program(adapter: Adapter) -> list[int | None]:
        exchange = Exchange(Graph(size, [(0, 0)]), adapter)
        mine = batches(exchange.rank)
        loader: Any = mine if sized[exchange.rank % len(sized)] else iter(mine)
        found = []
        for batch in even_steps(loader, exchange, when=when):
            exchange.all_reduce(torch.ones(1, requires_grad=True))
            found.append(batch)
        return found

    lengths = [len(batches(rank)) for rank in range(size)]
    steps = min(lengths) if when == "first" else max(lengths)
    expected = [[*batches(rank), *[None] * steps][:steps] for rank in range(size)]
    assert Simulation(size, tags=size % 2 == 0).run(program) == expected


@pytest.mark.parametrize("sized", [True, False])
def test_ranks_agree_once_for_the_loop_or_before_each_step(sized: bool) -> None:
    def program(adapter: Adapter) -> float:
        exchange = Exchange(Ring, adapter)
        steps = even_steps(range(4) if sized else iter(range(4)), exchange)
        assert len(list(steps)) == 4
        return exchange.stats()["exchanges"]

    # ceil(log2(5)) = 3 exchanges: for the lengths, and perhaps before each step and at the end.
    assert simulate(5, program) == [3 if sized else 18] * 5


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(4))


def test_a_loader_over_a_stream_has_no_length() -> None:
    stream: Iterable[torch.Tensor] = DataLoader(Stream())
    assert len(list(even_steps(stream, Exchange(Ring, RawDDPAdapter(alone=True))))) == 4


def test_all_ranks_may_leave_at_the_same_step() -> None:
    def program(adapter: Adapter) -> float:
        """The loop that was left ends later, at another step of the next loop on each rank."""
        exchange = Exchange(Ring, adapter)
        left = [iter(even_steps(range(9), exchange))]
        next(left[0])
        for step in even_steps(range(4), exchange):
            if step == exchange.rank:
                left.clear()
            exchange.shift(torch.ones(1))
        return exchange.shift(torch.tensor(1.0)).item()

    assert simulate(3, program) == [1.0] * 3


@pytest.mark.parametrize("sized", [True, False])
def test_a_rank_that_leaves_alone_is_an_error_and_takes_nothing_from_the_loop(sized: bool) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        for step in even_steps(range(5) if sized else iter(range(5)), exchange):
            if exchange.rank == 1 and step == 2:
                break
            exchange.shift(torch.ones(1))
        exchange.shift(torch.ones(1))  # like those of the loop, but for the step

    with pytest.raises(ExchangeMismatch, match="step 2"):
        simulate(3, program)


class Short(list[int]):
    """A loader that says five, whatever it holds."""

    def __len__(self) -> int:
        return 5


@pytest.mark.parametrize(
    ("count", "when", "says"),
    [(3, "first", "it ended after 3"), (3, "last", "it ended after 3"), (7, "last", "it goes on")],
)
@pytest.mark.ranks(1, 3)
def test_a_wrong_length_is_an_error_on_all_ranks(
    rank: int, world_size: int, count: int, when: When, says: str
) -> None:
    exchange, wrong = Exchange(Ring, RawDDPAdapter()), rank == world_size - 1
    error = ArgumentError if wrong else ExchangeError
    with pytest.raises(error, match=f"says 5 batches, but {says}"):  # noqa: PT012
        for _ in even_steps(Short(range(count if wrong else 5)), exchange, when=when):
            exchange.shift(torch.ones(1))
        exchange.all_reduce(torch.ones(1))


def test_arguments_are_checked_before_the_ranks_are_up() -> None:
    class TooEarly:
        def context(self) -> Any:
            raise ContextError("too early")

    exchange = Exchange(Ring, TooEarly())
    with pytest.raises(ArgumentError, match="expected an Exchange, got"):
        even_steps([1], [exchange])  # type: ignore[call-overload]
    with pytest.raises(ArgumentError, match="'first' or 'last', got 'any'"):
        even_steps([1], exchange, when="any")  # type: ignore[call-overload]
    steps = even_steps([1], exchange)
    with pytest.raises(ContextError, match="too early"):
        next(iter(steps))
