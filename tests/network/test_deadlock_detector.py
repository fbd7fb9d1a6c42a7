"""Tests for stall diagnosis and failure propagation. See also tests/faults."""

from __future__ import annotations

import logging
import queue
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from logging.handlers import QueueHandler

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Received, Ring
from collectives._network import connection, status_probe
from collectives.errors import (
    ExchangeError,
    ExchangeMismatch,
    ExchangeTimeout,
    PeerLost,
)
from tests.support.docs import advice_for
from tests.support.systems import has_gil
from tests.support.transports import TRANSPORTS, use_transport


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_stall_warning_names_the_straggler(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("collectives").addHandler(handler)
    monkeypatch.setattr(status_probe, "WARN_AFTER", 1.2)
    monkeypatch.setenv("COLLECTIVES_STALL", "0.1")
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=20.0)
    exchange.shift(torch.ones(1))
    if rank == 0:
        time.sleep(3.0)
    exchange.shift(torch.ones(1))
    if rank == 1:
        (line,) = lines
        assert "exchange #2 shift(offset=1, axis='ring')" in line
        assert "\n    rank 0 is not in an exchange on this group" in line
        assert "Its last one was exchange #1" in line
        assert "test_deadlock_detector.py:" in line
        assert "even_steps" in advice_for(line)


@pytest.mark.slow
@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.ranks(2, 3, 5)
def test_timeout_names_the_rank_at_the_end_of_the_chain(
    rank: int, world_size: int, transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 0 never comes. On five ranks, two of the others learn that only from their neighbors."""
    use_transport(transport, monkeypatch)
    monkeypatch.setenv("COLLECTIVES_STALL", "0.1")
    Exchange(Ring, RawDDPAdapter()).shift(torch.ones(1))
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=4)
    dist.barrier()

    def train() -> None:
        for _ in range(world_size):
            exchange.shift(torch.ones(1))

    if rank != 0:
        with pytest.raises(ExchangeTimeout, match="rank 0 is not in an exchange") as caught:
            train()
        assert not caught.value.is_rank_lost
    dist.barrier()


@pytest.mark.sample("ranks=2-full_mesh", "ranks=2-pairwise")
@pytest.mark.ranks(2, 3)
def test_allocation_failure_reaches_all_ranks(rank: int) -> None:
    exchange, x = Exchange(Ring, RawDDPAdapter(), timeout=20.0), torch.ones(1)
    too_large = Received(x.expand(2**50), x)
    with pytest.raises(PeerLost if rank else RuntimeError, match="allocate"):
        exchange.exchange(to_left=x, to_right=x, like=None if rank else too_large)


@pytest.mark.sample("ranks=2-full_mesh", "ranks=2-pairwise")
@pytest.mark.ranks(2, 3)
def test_mismatch_fails_the_group_on_all_ranks(rank: int, world_size: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=20.0)
    exchange.shift(torch.ones(1))
    with pytest.raises(ExchangeMismatch, match="the dtypes differ"):  # noqa: PT012
        for _ in range(world_size):  # A distant rank may complete a few exchanges first.
            exchange.shift(torch.ones(1, dtype=torch.int32 if rank == 1 else None))
    with pytest.raises(ExchangeError, match="can no longer be used"):
        exchange.shift(torch.ones(1))


@pytest.mark.ranks(2)
def test_abort_from_another_thread_ends_a_wait(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=20.0)
    exchange.shift(torch.ones(1))
    if rank == 0:
        threading.Timer(0.2, exchange.abort, ["enough"]).start()
        with pytest.raises(PeerLost, match="rank 0 aborted: enough"):
            exchange.shift(torch.ones(1))
    dist.barrier()


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
def test_closed_exchange_does_not_fail_its_successor(rank: int, world_size: int) -> None:
    for _ in range(2):
        with Exchange(Ring, RawDDPAdapter(), timeout=20.0) as exchange:
            assert exchange.shift(torch.tensor([rank])).item() == (rank - 1) % world_size
        if rank == 0:
            time.sleep(1.6)  # long enough to trigger the peers' detectors


@pytest.mark.ranks(2)
def test_cpu_tensors_are_verified_and_time_out_without_verify(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), verify=False)
    exchange.shift(torch.ones(1))
    if rank == 0:
        impatient = Exchange(Ring, RawDDPAdapter(), timeout=0.5, verify=False)
        with pytest.raises(
            ExchangeTimeout, match=r"rank 0 got no response from rank 1 within 0\.5 s"
        ):
            impatient.shift(torch.ones(1))
    dist.barrier()


def missing_rank_warning(exchange: Exchange, absent: int) -> str:
    """Keep one of two ranks in a barrier until its peer has warned. Return the peer's warning."""
    records: queue.Queue[logging.LogRecord] = queue.Queue()
    logging.getLogger("collectives").addHandler(QueueHandler(records))

    def release_after_warning() -> str:
        text = records.get(timeout=30).getMessage()
        while "cannot reach" in text:  # On a busy machine, the first answer may be late.
            text = records.get(timeout=30).getMessage()
        dist.barrier()
        return text

    if exchange.rank == absent:
        dist.barrier()
        exchange.shift(torch.ones(1))
        return ""
    with ThreadPoolExecutor(1) as pool:
        warning = pool.submit(release_after_warning)
        exchange.shift(torch.ones(1))
        return warning.result()


@pytest.mark.parametrize("absent", [0, 1])
@pytest.mark.ranks(2)
def test_wait_for_the_first_exchange_is_logged(
    rank: int, absent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "WARN_AFTER", 0.1)
    text = missing_rank_warning(Exchange(Ring, RawDDPAdapter(), timeout=20), absent)
    if rank != absent:
        call = r"this group's first exchange \(.*test_deadlock_detector.py:\d+\)"
        assert re.match(f"torch-collectives: {call}", text)
        assert text.endswith("/docs/errors.md#missing-call.")
        assert f"of 20 s for rank {absent}." in text


@pytest.mark.ranks(2)
def test_warning_says_where_the_missing_rank_is(rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLLECTIVES_STALL", "0.05")
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=20)
    exchange.shift(torch.ones(1))
    dist.barrier()
    monkeypatch.setattr(status_probe, "WARN_AFTER", 0.1)
    text = missing_rank_warning(exchange, absent=1)
    if rank == 0:
        assert "rank 1 is not in an exchange" in text
        location = re.search(r"Rank 1 is now at .*test_deadlock_detector.py:\d+", text)
        assert bool(location) == has_gil()  # Without the GIL, we can't safely read the stack.
