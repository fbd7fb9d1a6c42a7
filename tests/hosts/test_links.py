"""Tests for packet loss and outages between two nodes with two ranks each."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
import torch

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import ExchangeTimeout, PeerLost
from tests.support.hosts import Cluster, Job

pytestmark = [pytest.mark.hosts, pytest.mark.slow]


@contextmanager
def connected_ring(timeout: float) -> Iterator[Exchange]:
    """Connect the ranks, and wait until the test has injected its fault."""
    with RawDDPAdapter(timeout=40) as adapter:
        exchange = Exchange(Ring, adapter, timeout=timeout)
        run_exchanges(exchange, steps=3)
        print("CONNECTED")
        while not Path("injected").exists():
            time.sleep(0.01)
        yield exchange


def run_exchanges(exchange: Exchange, steps: int) -> None:
    for step in range(steps):
        x = torch.full((100_000,), float(10 * step + exchange.rank))
        left, right = exchange.exchange(to_left=x, to_right=x)
        assert (left == 10 * step + (exchange.rank - 1) % exchange.size).all()
        assert (right == 10 * step + (exchange.rank + 1) % exchange.size).all()


def start(cluster: Cluster, program: Callable[[], None], fault: Callable[[], object]) -> Job:
    job = cluster.ranks(program, ranks_per_node=2)
    assert job.wait_for("CONNECTED", count=4), job.report()
    fault()
    (cluster.directory / "injected").touch()
    return job


def healthy_program() -> None:
    with connected_ring(timeout=30) as exchange:
        run_exchanges(exchange, steps=50)
        print("DONE")


def test_packet_loss_does_not_corrupt_data() -> None:
    with Cluster(2) as cluster:
        job = start(cluster, healthy_program, fault=partial(cluster.set_loss, percent=1))
        job.check()


def test_short_outage_is_tolerated() -> None:
    with Cluster(2) as cluster:
        job = start(cluster, healthy_program, fault=partial(cluster.disconnect, 1))
        assert not job.wait_for("DONE", timeout=4)
        cluster.heal()
        job.check()


@pytest.mark.parametrize("fault", ["packets are dropped", "the interface is down"])
def test_permanent_outage_fails_both_nodes(fault: str) -> None:
    timeout = 4

    def exchange_until_it_fails() -> None:
        with connected_ring(timeout) as exchange:
            started = time.monotonic()
            try:
                run_exchanges(exchange, steps=5)
            finally:
                # This is the sum of the timeout, the guaranteed error latency and some slack.
                assert time.monotonic() - started < timeout + 3 + 2.5

    def program() -> None:
        with pytest.raises((ExchangeTimeout, PeerLost)) as caught:
            exchange_until_it_fails()
        print(caught.value)

    with Cluster(2) as cluster:
        faults: dict[str, Callable[[], object]] = {
            "packets are dropped": partial(cluster.disconnect, 1),
            "the interface is down": partial(cluster.run, 1, "ip", "link", "set", "eth0", "down"),
        }
        job = start(cluster, program, faults[fault])
        job.check()
        for rank in range(4):
            assert f"(rank {rank} of 4)" in job.output(rank)
