"""Ranks meet, compare headers, and are told why a wait has no end; tests/faults has the rest."""

from __future__ import annotations

import logging
import os
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from torch.distributed import HashStore  # type: ignore[attr-defined]  # not listed

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Received, Ring
from collectives.engine import watchdog
from collectives.engine.flight_recorder import load, report
from collectives.engine.handshake import Meeting, decline, greet
from collectives.engine.prepared import Verify
from collectives.errors import (
    CollectivesError,
    ContextError,
    ExchangeError,
    ExchangeMismatch,
    ExchangeTimeout,
    PeerLost,
)
from collectives.testing import SimulatedAdapter, simulate
from collectives.testing.simulate import Simulation

# ---- the ranks meet ------------------------------------------------------------------------------


def come(
    store: HashStore, *facts: dict[str, str], size: int = 0, ranks: tuple[int, ...] = ()
) -> list[Meeting | CollectivesError]:
    """Return what each rank gets: the meeting, or its error."""

    def rank_comes(rank: int, said: dict[str, str]) -> Meeting | CollectivesError:
        try:
            return greet(store, rank, size or len(facts), said, 2.0, "train.py:7")
        except CollectivesError as error:
            return error

    with ThreadPoolExecutor(len(facts)) as pool:
        return list(pool.map(rank_comes, ranks or range(len(facts)), facts))


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_all_ranks_learn_the_same_again_and_again_over_one_store(size: int) -> None:
    store, runs = HashStore(), set()
    for _ in range(3):  # what is left of earlier meetings does no harm
        first, *others = come(store, *({"host": f"h{rank}"} for rank in range(size)))
        assert isinstance(first, Meeting)
        assert first.hosts == tuple(f"h{rank}" for rank in range(size))
        assert all(other == first for other in others)
        runs.add(first.run)
    assert len(runs) == 3


def test_ranks_that_disagree_are_named_on_all_ranks() -> None:
    for error in come(HashStore(), {"topology": "Ring(3)"}, {}, {"topology": "Ring(3, False)"}):
        assert isinstance(error, ContextError)
        for part in ("rank 0", "rank 2", "topology", "'Ring(3)'", "'Ring(3, False)'"):
            assert part in str(error)


def test_a_rank_that_does_not_come_is_named_with_the_line_that_needs_it() -> None:
    for error in come(HashStore(), {}, {}, size=4, ranks=(0, 2)):
        assert isinstance(error, ExchangeTimeout)
        assert "train.py:7, needs all ranks, but ranks 1 and 3 did not come within 2 s" in str(
            error
        )


def test_a_rank_that_comes_alone_learns_that_the_others_were_elsewhere() -> None:
    (error,) = come(HashStore(), {}, size=2, ranks=(1,))
    assert isinstance(error, ExchangeTimeout)
    assert "rank 0 did not come within 2 s" in str(error)
    assert "the others were elsewhere" in str(error)


def test_two_processes_of_one_rank_are_named() -> None:
    for error in come(HashStore(), {}, {}, {}, size=3, ranks=(0, 1, 1)):
        assert isinstance(error, ContextError)
        assert "two processes claim rank 1" in str(error)


def test_a_rank_that_declines_is_not_waited_for() -> None:
    store = HashStore()
    decline(store, 1, "rank 1 raised ValueError: no labels")
    for error in come(store, {}, {}, size=3, ranks=(0, 2)):
        assert isinstance(error, PeerLost)
        assert "rank 1 raised ValueError: no labels" in str(error)


# ---- headers -------------------------------------------------------------------------------------


def test_ranks_with_headers_name_what_differs_before_any_payload() -> None:
    def program(adapter: SimulatedAdapter) -> str:
        exchange = Exchange(Ring, adapter, verify="always")
        exchange.shift(torch.ones(3))
        with pytest.raises(ExchangeMismatch) as caught:
            exchange.shift(torch.ones(5 if adapter.rank == 1 else 4))
        return str(caught.value)

    simulation = Simulation(2)
    for text in simulation.run(program):
        assert "is in another exchange; tensors: " in text
        assert "float32[5]" in text
    assert simulation.traffic[0, 1].bytes == 2 * 1024 + 3 * 4  # two headers, one payload


def test_without_tags_two_ranks_compare_only_what_is_new_between_them() -> None:
    def program(adapter: SimulatedAdapter) -> None:
        exchange = Exchange(Ring, adapter)
        for size in (3, 4, 3, 4):
            exchange.shift(torch.ones(size))

    simulation = Simulation(3, tags=False)
    simulation.run(program)
    assert simulation.traffic[0, 1].messages == 4 + 2


def test_a_rank_without_headers_is_named() -> None:
    def program(adapter: SimulatedAdapter) -> None:
        exchange = Exchange(Ring, adapter, verify="always" if adapter.rank else "auto")
        exchange.shift(torch.ones(256))

    with pytest.raises(ExchangeMismatch):
        simulate(2, program)


# ---- a wait that takes long ----------------------------------------------------------------------


@pytest.mark.ranks(2, 3)
def test_a_rank_that_waits_for_long_logs_for_whom_and_where_that_one_is(
    rank: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("collectives").addHandler(handler)
    monkeypatch.setattr(watchdog, "_LOG_AFTER", (1.2,))
    monkeypatch.setattr(watchdog, "_PUBLISH_INTERVAL", 0.1)
    adapter = RawDDPAdapter()
    # Two ranks wait for each other's headers, three for the data.
    verify: Verify = "always" if adapter.context().size == 2 else "auto"
    exchange = Exchange(Ring, adapter, timeout=20.0, verify=verify)
    exchange.shift(torch.ones(1))
    if rank == 0:
        time.sleep(3.0)
    exchange.shift(torch.ones(1))
    if rank == 1:
        (line,) = lines
        assert "exchange #2 shift(offset=1, axis='ring')" in line
        assert "rank 0 has not come; it was last seen at " in line
        assert "test_watchdog.py:" in line
        assert "even_steps" in line


@pytest.mark.ranks(2)
def test_a_started_exchange_that_a_rank_does_not_wait_for_is_told_from_a_missing_one(
    rank: int,
) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=2.5)
    pending = exchange.start_shift(torch.ones(10**6))
    if rank == 1:
        time.sleep(4.0)
    text = "rank 0" if rank else "rank 1 has begun it and does not wait for it"
    with pytest.raises(ExchangeError, match=text):
        pending.wait()


@pytest.mark.ranks(2, 3)
def test_an_error_of_one_rank_ends_the_exchange_of_all(rank: int) -> None:
    exchange, x = Exchange(Ring, RawDDPAdapter(), timeout=20.0), torch.ones(1)
    too_large = Received(x.expand(2**50), x)
    with pytest.raises(PeerLost if rank else RuntimeError, match="allocate"):
        exchange.exchange(to_left=x, to_right=x, like=None if rank else too_large)


@pytest.mark.ranks(2, 3)
def test_an_error_says_where_the_records_are_and_they_say_who_was_where(
    rank: int, world_size: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLLECTIVES_FLIGHT_RECORD", str(tmp_path))
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=20.0)
    exchange.shift(torch.ones(1))
    with pytest.raises(ExchangeMismatch, match=f"Flight record: {tmp_path}"):  # noqa: PT012
        for _ in range(world_size):  # one that is far away may finish some before it hears
            exchange.shift(torch.ones(1, dtype=torch.int32 if rank == 1 else None))
    while len(list(tmp_path.glob("*.json"))) < world_size:
        time.sleep(0.01)
    time.sleep(0.2)  # until the last is written
    assert "tensors: " in report(load(tmp_path))
    if rank == 0:  # a record that is taken now tells the same
        exchange.flight_record().save(tmp_path)
        assert "tensors: " in report(load(tmp_path))
    with pytest.raises(ExchangeError, match="cannot be used any more"):
        exchange.shift(torch.ones(1))


@pytest.mark.ranks(2)
def test_an_abort_from_another_thread_ends_a_wait(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=20.0)
    exchange.shift(torch.ones(1))
    if rank == 0:
        threading.Timer(0.2, exchange.abort, ["enough"]).start()
        with pytest.raises(PeerLost, match="rank 0 aborted: enough"):
            exchange.shift(torch.ones(1))
    else:
        time.sleep(1.0)


@pytest.mark.ranks(2, 3)
def test_an_exchange_made_after_a_closed_one_raises_no_alarm(rank: int, world_size: int) -> None:
    for _ in range(2):
        with Exchange(Ring, RawDDPAdapter(), timeout=20.0) as exchange:
            assert exchange.shift(torch.tensor([rank])).item() == (rank - 1) % world_size
        if rank == 0:
            time.sleep(1.6)  # others wait for longer than it takes to look


@pytest.mark.ranks(2)
def test_without_verification_a_wait_ends_with_an_error_of_ours(rank: int) -> None:
    exchange = Exchange(Ring, RawDDPAdapter(), timeout=0.5, verify="off")
    exchange.shift(torch.ones(1))
    if rank == 0:
        with pytest.raises(ExchangeTimeout, match=r"rank 0 got no answer from rank 1 in 0\.5 s"):
            exchange.shift(torch.ones(1))
    else:
        time.sleep(1.0)


# ---- signals -------------------------------------------------------------------------------------


@pytest.mark.ranks(1, backend=None)
def test_who_heard_of_signals_before_still_does() -> None:
    """As asyncio does, and Jupyter with it."""
    theirs, ours = socket.socketpair()
    ours.setblocking(False)
    signal.set_wakeup_fd(ours.fileno())
    signal.signal(signal.SIGUSR1, lambda *_: None)
    signals = watchdog._Signals()
    signals.listen()
    os.kill(os.getpid(), signal.SIGUSR1)
    theirs.settimeout(20.0)
    assert theirs.recv(10) == bytes([signal.SIGUSR1])
    signals.forget()
    assert signal.set_wakeup_fd(-1) == ours.fileno()
