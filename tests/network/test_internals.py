"""Tests that inspect or patch private modules of the network layer."""

from __future__ import annotations

import logging
import queue
import re
import time
from concurrent.futures import ThreadPoolExecutor
from logging.handlers import QueueHandler

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives._engine.registry import registry
from collectives._network import connection, status_probe
from collectives._network.checked_store import CheckedStore
from collectives._runtime.store_setup import single_process_store
from collectives._utils.torch_internals import default_store
from tests.support.docs import advice_for
from tests.support.systems import has_gil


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
        assert "test_internals.py:" in line
        assert "even_steps" in advice_for(line)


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
        call = r"this group's first exchange \(.*test_internals.py:\d+\)"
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
        location = re.search(r"Rank 1 is now at .*test_internals.py:\d+", text)
        assert bool(location) == has_gil()  # Without the GIL, we can't safely read the stack.


def test_last_rank_to_leave_deletes_only_its_own_run():
    raw = single_process_store()
    first, last = (CheckedStore(raw, rank, 2).scope("old") for rank in range(2))
    other = CheckedStore(raw, 0, 2).scope("new")
    first.scope("nested").write("key", 1)
    assert other.read("nested/key", int) is None
    other.write("key", 2)

    first.leave()
    assert last.read("nested/key", int) == 1
    last.leave()
    assert raw.list_keys() == ["new/key"]


@pytest.mark.slow
@pytest.mark.ranks(3)
def test_keys_are_deleted_with_a_subgroup(rank):
    group = dist.new_group([0, 1, 2])
    ring = Exchange(Ring, RawDDPAdapter(group=group))
    assert ring.shift(torch.tensor(rank)) == (rank - 1) % 3
    run_id = ring._endpoint.communicator.connection.shared_run_id(group)
    assert any(run_id in key for key in default_store().list_keys())
    dist.barrier()

    dist.destroy_process_group(group)
    registry.release_destroyed()
    dist.barrier()
    # As with any process group, the keys that gloo writes stay in the store.
    keys = [key for key in default_store().list_keys() if "/gloo/" not in key]
    assert [key for key in keys if run_id in key] == []
