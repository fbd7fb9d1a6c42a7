"""Exchanges between two hosts, over a cable that loses packets or is cut."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Timer

import pytest
import torch

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import ExchangeTimeout, PeerLost
from tests.support.hosts import INTERFACE, Hosts, enter
from tests.support.hosts import hosts as hosts


@contextmanager
def joined(hosts: Hosts, rank: int, deadline: float) -> Iterator[Exchange]:
    """Be one of four ranks, of which two are on each host."""
    enter(hosts.names[rank // 2])
    place = {"RANK": rank, "WORLD_SIZE": 4, "LOCAL_RANK": rank % 2, "LOCAL_WORLD_SIZE": 2}
    address = {"MASTER_ADDR": hosts.address(0), "MASTER_PORT": 29500}
    for name, value in {**place, **address, "GLOO_SOCKET_IFNAME": INTERFACE}.items():
        os.environ[name] = str(value)
    with RawDDPAdapter(timeout=40) as adapter:
        exchange = Exchange(Ring, adapter, timeout=deadline)
        pass_around(exchange, 3)
        yield exchange


def pass_around(exchange: Exchange, steps: int) -> float:
    """Exchange with both neighbors, check what comes, and return the seconds of the longest."""
    rank, size, longest = exchange.rank, exchange.size, 0.0
    for step in range(steps):
        mine = torch.full((100_000,), float(10 * step + rank))
        began = time.monotonic()
        left, right = exchange.exchange(to_left=mine, to_right=mine)
        longest = max(longest, time.monotonic() - began)
        assert (left == 10 * step + (rank - 1) % size).all()
        assert (right == 10 * step + (rank + 1) % size).all()
    return longest


@pytest.mark.ranks(4, backend=None, timeout=100)
def test_one_percent_of_packets_lost_costs_time_and_nothing_else(hosts: Hosts, rank: int) -> None:
    with joined(hosts, rank, deadline=30) as exchange:
        if rank % 2 == 0:
            hosts.lose(rank // 2, 0.01)
        pass_around(exchange, 50)


@pytest.mark.ranks(4, backend=None, timeout=100)
def test_a_cable_that_is_cut_for_4_seconds_is_no_error(hosts: Hosts, rank: int) -> None:
    with joined(hosts, rank, deadline=30) as exchange:
        if rank == 0:
            hosts.cable(1, "down")
            Timer(4, hosts.cable, (1, "up")).start()
        assert pass_around(exchange, 5) > 3


@pytest.mark.parametrize("end", ["switch", "host"])
@pytest.mark.ranks(4, backend=None, timeout=100)
def test_a_cable_that_stays_cut_is_an_error_on_both_sides(
    end: str, hosts: Hosts, rank: int
) -> None:
    def exchange_until_it_fails() -> None:
        with joined(hosts, rank, deadline=4) as exchange:
            if rank == 0:
                hosts.cable(1, "down", end)
            began = time.monotonic()
            try:
                pass_around(exchange, 5)
            finally:
                assert time.monotonic() - began < 4 + 3 + 2.5  # its limit, and a busy machine

    with pytest.raises((ExchangeTimeout, PeerLost), match=rf"\(rank {rank} of 4\)"):
        exchange_until_it_fails()
