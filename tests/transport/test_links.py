"""Tests for packet loss and outages between two hosts, emulated with network namespaces."""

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
    """Join a job of four ranks, two per host."""
    enter(hosts.names[rank // 2])
    place = {"RANK": rank, "WORLD_SIZE": 4, "LOCAL_RANK": rank % 2, "LOCAL_WORLD_SIZE": 2}
    address = {"MASTER_ADDR": hosts.address(0), "MASTER_PORT": 29500}
    for name, value in {**place, **address, "GLOO_SOCKET_IFNAME": INTERFACE}.items():
        os.environ[name] = str(value)
    with RawDDPAdapter(timeout=40) as adapter:
        exchange = Exchange(Ring, adapter, timeout=deadline)
        run_exchanges(exchange, 3)
        yield exchange


def run_exchanges(exchange: Exchange, steps: int) -> float:
    """Run and check ``steps`` exchanges, and return the slowest one's duration in seconds."""
    rank, size, longest = exchange.rank, exchange.size, 0.0
    for step in range(steps):
        x = torch.full((100_000,), float(10 * step + rank))
        start = time.monotonic()
        left, right = exchange.exchange(to_left=x, to_right=x)
        longest = max(longest, time.monotonic() - start)
        assert (left == 10 * step + (rank - 1) % size).all()
        assert (right == 10 * step + (rank + 1) % size).all()
    return longest


@pytest.mark.ranks(4, backend=None, timeout=100)
def test_packet_loss_does_not_corrupt_data(hosts: Hosts, rank: int) -> None:
    with joined(hosts, rank, deadline=30) as exchange:
        if rank % 2 == 0:
            hosts.lose(rank // 2, 0.01)
        run_exchanges(exchange, 50)


@pytest.mark.ranks(4, backend=None, timeout=100)
def test_short_outage_is_tolerated(hosts: Hosts, rank: int) -> None:
    with joined(hosts, rank, deadline=30) as exchange:
        if rank == 0:
            hosts.cable(1, "down")
            Timer(4, hosts.cable, (1, "up")).start()
        assert run_exchanges(exchange, 5) > 3


@pytest.mark.parametrize("end", ["switch", "host"])
@pytest.mark.ranks(4, backend=None, timeout=100)
def test_permanent_outage_fails_both_hosts(end: str, hosts: Hosts, rank: int) -> None:
    def exchange_until_it_fails() -> None:
        with joined(hosts, rank, deadline=4) as exchange:
            if rank == 0:
                hosts.cable(1, "down", end)
            start = time.monotonic()
            try:
                run_exchanges(exchange, 5)
            finally:
                # This is the sum of the timeout, the guaranteed error latency and some slack.
                assert time.monotonic() - start < 4 + 3 + 2.5

    with pytest.raises((ExchangeTimeout, PeerLost), match=rf"\(rank {rank} of 4\)"):
        exchange_until_it_fails()
