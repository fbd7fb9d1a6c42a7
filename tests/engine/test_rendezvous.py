"""Tests for the startup handshake. Most ranks here are threads that share a store."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from torch.distributed import HashStore  # type: ignore[attr-defined]  # not in __all__

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.engine import rendezvous
from collectives.engine.rendezvous import Rendezvous, RendezvousResult
from collectives.errors import CollectivesError, ContextError, ExchangeTimeout, PeerLost


def join(
    store: HashStore, size: int, ranks: list[int], timeout: float = 20, deviating: int = -1
) -> list[RendezvousResult | CollectivesError]:
    """Run the rendezvous on ``ranks``, and return the result or error of each."""

    def run(rank: int) -> RendezvousResult | CollectivesError:
        settings = {"topology": "Mesh" if rank == deviating else "Ring"}
        try:
            return Rendezvous(store, rank, size, settings).run(timeout, "train.py:7")
        except CollectivesError as error:
            return error

    with ThreadPoolExecutor(len(ranks)) as pool:
        return list(pool.map(run, ranks))


def test_store_can_be_reused_with_different_world_sizes() -> None:
    store, runs = HashStore(), set()
    for size in (3, 1, 5, 2, 2):
        (result,) = set(join(store, size, list(reversed(range(size)))))
        assert isinstance(result, RendezvousResult)
        assert len(result.hosts) == size
        runs.add(result.run)
    assert len(runs) == 5


def test_disagreement_is_reported_on_all_ranks() -> None:
    for error in join(HashStore(), 3, [0, 1, 2], deviating=2):
        assert isinstance(error, ContextError)
        assert "rank 2" in str(error)
        assert "topology is 'Mesh' there and 'Ring' here" in str(error)


@pytest.mark.parametrize(("ranks", "missing"), [([0, 2], "ranks 1 and 3"), ([1], "rank 0")])
def test_timeout_names_the_missing_ranks(ranks: list[int], missing: str) -> None:
    for error in join(HashStore(), 4, ranks, timeout=1):
        assert isinstance(error, ExchangeTimeout)
        assert f"train.py:7 needs all ranks, but {missing} did not join within 1 s" in str(error)


def test_duplicate_rank_is_reported() -> None:
    for error in join(HashStore(), 3, [0, 1, 1]):
        assert isinstance(error, ContextError)
        assert "two processes claim rank 1" in str(error)


def test_announced_exit_fails_only_one_rendezvous() -> None:
    store = HashStore()
    Rendezvous(store, 1, 3).fail(PeerLost("rank 1 raised ValueError"))
    for error in join(store, 3, [0, 2]):
        assert isinstance(error, PeerLost)
        assert "rank 1 raised ValueError" in str(error)
    assert all(isinstance(result, RendezvousResult) for result in join(store, 3, [2, 0, 1]))


def test_retry_after_all_ranks_raised_ignores_their_errors() -> None:
    store = HashStore()
    for rank in range(2):
        Rendezvous(store, rank, 2).fail(PeerLost(f"rank {rank} raised MemoryError"))
    with ThreadPoolExecutor(1) as pool:
        early = pool.submit(Rendezvous(store, 0, 2).run, 20)
        time.sleep(0.1)  # Rank 0 polls while the error of rank 1 is still in the store.
        assert Rendezvous(store, 1, 2).run(20) == early.result()


def test_error_during_a_retry_is_reported() -> None:
    store = HashStore()
    for rank, message in [(0, "first"), (1, "first"), (1, "second")]:
        Rendezvous(store, rank, 2).fail(PeerLost(message))
    with pytest.raises(PeerLost, match="second"):
        Rendezvous(store, 0, 2).run(20)


def test_error_from_before_a_restart_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    store = HashStore()
    Rendezvous(store, 0, 2).fail(PeerLost("rank 0 raised ValueError"))
    monkeypatch.setattr(rendezvous, "_IMPORT_TIME", time.monotonic())
    (error,) = join(store, 2, [1], timeout=0.1)
    assert isinstance(error, ExchangeTimeout)
    assert "possibly from an earlier run: rank 0 raised ValueError" in str(error)


@pytest.mark.parametrize("skew", [-60, 60])
@pytest.mark.ranks(2, 3)
def test_clock_skew_is_harmless(rank: int, skew: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if rank == 0:
        monkeypatch.setattr(time, "time", lambda real=time.time: real() + skew)
        monkeypatch.setattr(time, "monotonic", lambda real=time.monotonic: real() + skew)
    assert Exchange(Ring, RawDDPAdapter()).shift(torch.ones(())) == 1


@pytest.mark.ranks(2)
def test_groups_with_the_same_ranks_are_not_confused(rank: int) -> None:
    groups = [dist.new_group(), dist.new_group()]
    with pytest.raises(ExchangeTimeout):
        Exchange(Ring, RawDDPAdapter(groups[rank]), timeout=0.3).shift(torch.ones(1))
