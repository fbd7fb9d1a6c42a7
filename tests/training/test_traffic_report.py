"""Tests for the table of a training loop's exchanges, and for the rank that it names."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, Tracker
from collectives._engine.statistics import Volume
from collectives._training import traffic_report
from collectives._training.traffic_report import Usage, find_straggler, format_table
from collectives.testing import simulate

Waits = dict[int, dict[str, tuple[float, int | None]]]


def parse(table: str) -> dict[str, list[str]]:
    """Return the calls, bytes and named rank of each operation. Times are not reproducible."""
    _header, *lines = table.split("\n\n")[1].splitlines()
    rows = [re.split(" {3,}", line) for line in lines]
    return {operation: [calls, nbytes, rank] for operation, calls, nbytes, _, rank in rows}


def make_usages(waits: Waits) -> dict[int, dict[str, Usage]]:
    """Return the usages of a run of 100 s, given the seconds and the peer of each wait."""
    return {
        rank: {
            operation: Usage(1, 0, waited=seconds, idle=seconds, elapsed=100, peer=peer)
            for operation, (seconds, peer) in operations.items()
        }
        for rank, operations in waits.items()
    }


# For each rank and operation, how long it waited and for whom; then who is named in each operation.
CASES: dict[str, tuple[Waits, dict[str, int | None]]] = {
    "more ranks wait for the hub of a star than for its slow leaf": (
        {0: {"a": (50, 1)}, 1: {"a": (1, 0)}, 2: {"a": (50, 0)}, 3: {"a": (50, 0)}},
        {"a": 1},
    ),
    "a rank is late because it waited in another operation": (
        {0: {"a": (1, 1)}, 1: {"a": (50, 0), "b": (1, 2)}, 2: {"b": (50, 1)}},
        {"a": 0, "b": 0},
    ),
    "a rank that nobody waits for waits least": (
        {0: {"a": (0, 1)}, 1: {"a": (50, 2)}, 2: {"a": (1, 1)}},
        {"a": 2},
    ),
    "each of two ranks is slow before one operation": (
        {0: {"a": (1, 1), "b": (40, 1)}, 1: {"a": (40, 0), "b": (1, 0)}},
        {"a": 0, "b": 1},
    ),
    "two of three ranks are slow before one operation each": (
        {
            0: {"a": (1, 1), "b": (40, 1)},
            1: {"a": (40, 0), "b": (1, 0)},
            2: {"a": (40, 0), "b": (40, 1)},
        },
        {"a": 0, "b": 1},
    ),
    "all wait equally, and for the peer that they happen to ask first": (
        {0: {"a": (30, 1)}, 1: {"a": (33, 0)}, 2: {"a": (28, 0)}, 3: {"a": (31, 0)}},
        {"a": None},
    ),
    "two groups have equally slow ranks": (
        {0: {"a": (50, 1)}, 1: {"a": (1, 0)}, 2: {"a": (45, 3)}, 3: {"a": (1, 2)}},
        {"a": None},
    ),
    "the waits are negligible": ({0: {"a": (1, 1)}, 1: {"a": (0.01, 0)}}, {"a": None}),
    "no peer was measured": ({0: {"a": (50, None)}, 1: {"a": (1, None)}}, {"a": None}),
    "the counters of the peer are unknown": ({0: {"a": (50, 7)}, 1: {}}, {"a": None}),
}


@pytest.mark.parametrize("case", CASES)
def test_straggler(case: str) -> None:
    waits, expected = CASES[case]
    ranks = make_usages(waits)
    assert {operation: find_straggler(ranks, operation) for operation in expected} == expected


@pytest.mark.parametrize("is_cycle", [False, True])
def test_each_wait_is_followed_once(is_cycle: bool) -> None:
    size = 1024
    waits: Waits = {rank: {"shift": (50, (rank - 1) % size)} for rank in range(size)}
    if not is_cycle:
        waits[0] = {"shift": (0, None)}
    with mock.patch.object(
        traffic_report, "_find_delay", wraps=traffic_report._find_delay
    ) as find_delay:
        table = format_table(make_usages(waits), title="Title")
    assert parse(table)["shift"][-1] == ("-" if is_cycle else "rank 0")
    assert find_delay.call_count <= size


def test_time_of_the_transfer_is_charged_to_nobody() -> None:
    ranks = {
        0: {"gather": Usage(1, 0, waited=50, idle=0.1, elapsed=100, peer=1)},
        1: {"gather": Usage(1, 0, waited=1, idle=0.01, elapsed=100, peer=0)},
    }
    assert find_straggler(ranks, "gather") is None


def test_table_averages_over_the_callers_and_puts_the_longest_wait_first() -> None:
    ranks = {
        0: {
            "shift": Usage(calls=4, nbytes=100, waited=0.1, idle=0.1, elapsed=100, peer=1),
            "all_to_all": Usage(calls=1200, nbytes=2**20, waited=50, idle=40, elapsed=100, peer=1),
        },
        1: {
            "shift": Usage(calls=4, nbytes=300, waited=0.1, idle=0.1, elapsed=100, peer=0),
            "all_to_all": Usage(calls=1200, nbytes=2**21, waited=1, idle=1, elapsed=100, peer=0),
        },
        2: {},
    }
    assert format_table(ranks, title="Title").splitlines()[:5] == [
        "Title:",
        "",
        "operation    calls     bytes   waiting   waited for",
        "all_to_all   1,200   1.5 MiB     25.5%       rank 1",
        "shift            4     200 B      0.1%            -",
    ]


OPERATIONS: dict[str, Callable[[Exchange, torch.Tensor], object]] = {
    "exchange": lambda exchange, x: exchange.exchange(to_left=x, to_right=x),
    "shift": lambda exchange, x: exchange.shift(x, async_op=True).wait(),
    "all_gather": lambda exchange, x: exchange.all_gather(x),
}


@pytest.mark.slow
@pytest.mark.ranks(5, timeout=100)
def test_slow_rank_of_a_ring_is_named_although_only_its_neighbors_wait_for_it(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=60)
    for slow, (name, operation) in enumerate(OPERATIONS.items()):
        exchange.all_reduce(torch.ones(1))
        tracker = Tracker()
        tracker.track(exchange)
        for _ in range(8):
            if rank == slow:
                time.sleep(0.25)
            operation(exchange, torch.ones(1))
        table = tracker.report(exchange)
        assert parse(table)[name][-1] == f"rank {slow}", table


@pytest.mark.slow
@pytest.mark.ranks(4, timeout=100)
def test_subgroups_report_global_ranks_and_other_ranks_may_be_idle(rank: int) -> None:
    group = dist.new_group([1, 3])
    tracker = Tracker()
    if rank in (1, 3):
        exchange = Exchange(Ring, RawDDPAdapter(group), timeout=60)
        tracker.track(exchange)
        for _ in range(5):
            if rank == 3:
                time.sleep(0.3)
            exchange.shift(torch.ones(1))
        assert parse(tracker.report()) == {"shift": ["5", "40 B", "-"]}
        tracker.pause()
        assert parse(tracker.report(exchange)) == {"shift": ["5", "40 B", "rank 3"]}
    world = Exchange(Ring, RawDDPAdapter(), timeout=60)
    assert parse(tracker.report(world)) == {"shift": ["5", "40 B", "rank 3"]}


@pytest.mark.parametrize("size", [1, 2, 3])
def test_no_exchange_gives_no_table(size: int) -> None:
    def program(adapter: Adapter) -> list[str]:
        return [Tracker().report(), Tracker().report(Exchange(Ring, adapter))]

    assert simulate(size, program) == [["", ""]] * size


def test_pauses_are_left_out() -> None:
    def program(adapter: Adapter) -> str:
        x = torch.ones(1)
        tracker = Tracker()
        early = Exchange(Ring, adapter)
        tracker.track(early)
        early.shift(x)
        tracker.pause()
        before = tracker.stats()
        late = Exchange(Ring, adapter)
        tracker.track(late)
        late.shift(x)
        _ = early.all_reduce(x)
        del early
        tracker.end_step()
        tracker.pause()
        assert tracker.stats() == before
        tracker.resume()
        tracker.resume()
        late.shift(x)
        return tracker.report()

    for table in simulate(2, program):
        assert parse(table) == {"shift": ["2", "16 B", "-"]}


def test_report_covers_the_given_ranks_and_the_counted_exchanges() -> None:
    def program(adapter: Adapter) -> tuple[str, str]:
        tracker = Tracker()
        counted, uncounted = Exchange(Ring, adapter), Exchange(Ring, adapter)
        tracker.track(counted)
        tracker.track(uncounted, counted=False)
        counted.shift(torch.ones(1))
        uncounted.all_reduce(torch.ones(1))
        return tracker.report(), tracker.report(uncounted)

    own, of_all = simulate(3, program)[1]
    assert parse(own).keys() == parse(of_all).keys() == {"shift"}
    assert "averaged over the ranks" in of_all
    assert "averaged over the ranks" not in own


@pytest.mark.ranks(1)
def test_stats_are_in_seconds() -> None:
    exchange, tracker = Exchange(Ring, RawDDPAdapter(device="cpu")), Tracker()
    tracker.track(exchange)
    exchange._endpoint.statistics["shift"].add_exchange(Volume(1, 4, 4), seconds=3, waited=2)
    assert exchange.stats().items() >= {("seconds", 3), ("wait_seconds", 2)}
    with mock.patch.object(tracker._meter, "seconds", return_value=5):
        stats = tracker.stats()
    assert stats == {"exchanges": 1, "bytes": 8, "wait_seconds": 2, "elapsed_seconds": 5}
