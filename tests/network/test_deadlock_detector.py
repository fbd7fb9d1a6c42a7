"""Tests for stall diagnosis and failure propagation. See also tests/faults."""

from __future__ import annotations

import threading
import time

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Received, Ring
from collectives.errors import (
    ExchangeError,
    ExchangeMismatch,
    ExchangeTimeout,
    PeerLost,
)
from tests.support.transports import TRANSPORTS, use_transport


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
        with pytest.raises(ExchangeTimeout, match=r"rank 0 .*no response .*rank 1 .*0\.5 s"):
            impatient.shift(torch.ones(1))
    dist.barrier()
