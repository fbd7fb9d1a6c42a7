"""Tests for mismatch diagnosis and the serialization of flight records."""

from __future__ import annotations

import gc
import json
import pickle
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.engine.flight_recorder import (
    Entry,
    FlightRecord,
    FlightRecorder,
    at_step,
    diagnose,
    difference,
    load,
    report,
)
from collectives.engine.messages import Identity, Spec, plan_messages
from collectives.engine.plan import plan_exchange, plan_shift
from collectives.errors import ArgumentError

SIZE = 4


def entry(
    rank: int,
    number: int,
    *,
    name: str = "kv",
    shape: tuple[int, ...] = (4,),
    dtype: torch.dtype = torch.float32,
    step: tuple[int, ...] = (0,),
    phase: str = "forward",
    periodic: bool = True,
    both_ways: bool = True,
    grad: bool = False,
    done: bool = False,
    exchange_id: int = 1,
) -> Entry:
    """Return the entry that one rank of a ring would record."""
    ring = Ring(SIZE, periodic=periodic)
    plan = plan_exchange(ring, rank, 0) if both_ways else plan_shift(ring, rank, 0, 1)
    specs = (Spec(shape, dtype),) * len(plan.sends)
    identity = Identity(name, repr(ring), "auto")
    messages = plan_messages(plan, rank, SIZE, specs, specs, identity, phase, grad=grad)
    description = at_step(messages.description, step, ())
    result = Entry(number, description, messages.peers, "train.py:7", exchange_id)
    result.finished = float(done)
    return result


def record(rank: int, *entries: Entry, waits: bool = True, **fields: object) -> FlightRecord:
    """Return the record of a rank that is blocked in its last exchange."""
    waiting = entries[-1] if waits and entries else None
    return FlightRecord(
        rank, SIZE, "run", "host", 1, 9.0, "train.py:9", True, waiting, entries, **fields  # type: ignore[arg-type]
    )  # fmt: skip


def verdict(local: FlightRecord, remote: FlightRecord) -> str:
    found = diagnose(local, remote)
    return "" if found is None else f"{found.error_type}: {found.text}"


DIFFERENT: dict[str, dict[str, object]] = {
    "name": {"name": "v"},
    "tensors": {"shape": (8,)},
    "int32": {"dtype": torch.int32},
    "step": {"step": (1,)},
    "operation": {"both_ways": False},
    "topology": {"periodic": False},
    "grad": {"grad": True},
}


@pytest.mark.parametrize("what", DIFFERENT)
def test_different_exchange_with_same_sequence_number_is_a_mismatch(what: str) -> None:
    ends = {1: entry(1, 5), 2: entry(2, 5, **DIFFERENT[what])}  # type: ignore[arg-type]
    for rank, peer in ((1, 2), (2, 1)):
        text = verdict(record(rank, ends[rank]), record(peer, ends[peer]))
        assert text.startswith("ExchangeMismatch: the ranks are in different exchanges; ")
        assert what in text
        assert "rank 1 waits in exchange #5" in text
        assert "rank 2 waits in exchange #5" in text


def test_grad_mode_is_ignored_for_integer_tensors() -> None:
    ends = [entry(rank, 5, dtype=torch.int32, grad=rank == 1) for rank in (1, 2)]
    assert verdict(record(1, ends[0]), record(2, ends[1])) == ""
    assert difference(ends[0].description, ends[1].description) == ""


def test_deadlock_between_forward_and_backward_is_a_mismatch() -> None:
    local = record(1, entry(1, 4, done=True), entry(1, 4, phase="backward"))
    remote = record(2, entry(2, 4, done=True), entry(2, 5))
    for text in (verdict(local, remote), verdict(remote, local)):
        assert "phase: " in text
        assert "exchange.join(loss)" in text


def test_exit_without_posting_is_peer_lost() -> None:
    local = record(1, entry(1, 4, done=True), entry(1, 5))
    gone = record(2, entry(2, 4, done=True), waits=False, exit_reason="ended after 4 exchanges")
    assert verdict(local, gone).endswith("for rank 2, which ended after 4 exchanges")
    assert verdict(local, record(2, entry(2, 5, done=True), waits=False, exit_reason="ended")) == ""


def test_closed_exchange_fails_only_forward_exchanges() -> None:
    closed = record(2, entry(2, 4, done=True), waits=False, closed=(1,))
    before = entry(1, 4, done=True)
    assert "closed that Exchange after 4" in verdict(record(1, before, entry(1, 5)), closed)
    assert (
        verdict(record(1, before, entry(1, 5, exchange_id=2)), closed) == ""
    )  # The peer may be a straggler.
    assert verdict(record(1, before, entry(1, 4, phase="backward")), closed) == ""


def test_evicted_entries_are_not_a_mismatch() -> None:
    local = record(1, entry(1, 4, done=True), entry(1, 4, phase="backward"))
    ahead = record(2, entry(2, 90, done=True), waits=False, exit_reason="ended after 90 exchanges")
    assert verdict(local, ahead) != ""
    assert verdict(local, replace(ahead, complete=False)) == ""


SLOW = {
    "the same exchange": (record(1, entry(1, 5)), record(2, entry(2, 5))),
    "no exchanges yet": (record(1, entry(1, 5)), record(2)),
    "computing": (record(1, entry(1, 5)), record(2, entry(2, 4, done=True), waits=False)),
    "behind, in an exchange where this rank has done its part": (
        record(1, entry(1, 4, done=True), entry(1, 5)),
        record(2, entry(2, 4)),
    ),
    "ahead, waiting for another rank": (
        record(1, entry(1, 4)),
        record(2, entry(2, 4, done=True), entry(2, 5)),
    ),
    "not needed here": (
        record(0, entry(0, 5, both_ways=False)),
        record(2, entry(2, 5, name="v")),
    ),
    "this rank does not wait": (record(1, entry(1, 5), waits=False), record(2, entry(2, 5))),
}


@pytest.mark.parametrize("why", SLOW)
def test_straggler_is_not_a_mismatch(why: str) -> None:
    assert verdict(*SLOW[why]) == ""


@given(
    finished=st.lists(st.integers(0, 12), min_size=SIZE, max_size=SIZE),
    started=st.integers(0, 12),
    kept=st.integers(1, 24),
    backward_from=st.integers(1, 12),
)
def test_identical_programs_never_mismatch(
    finished: list[int], started: int, kept: int, backward_from: int
) -> None:
    """This holds regardless of each rank's progress and of how many entries were evicted."""
    program = [(n, "forward") for n in range(1, backward_from + 1)]
    program += [(n, "backward") for n in range(backward_from, 0, -1)]
    program += [(n, "forward") for n in range(backward_from + 1, backward_from + 30)]

    def snapshot(rank: int) -> FlightRecord:
        done = finished[rank]
        entries = [
            entry(rank, n, name=f"x{n % 3}", step=(n // 4,), phase=phase, done=i < done)
            for i, (n, phase) in enumerate(program[: done + started + 1])
        ]
        known = record(rank, *entries[-kept:])
        return replace(known, waiting=entries[done], complete=kept >= len(entries))

    records = [snapshot(rank) for rank in range(SIZE)]
    assert not any(diagnose(local, remote) for local in records for remote in records)


# ---- files ---------------------------------------------------------------------------------------


def test_json_round_trip() -> None:
    written = record(
        2, entry(2, 4, done=True), entry(2, 5, name="v"), closed=(1,), exit_reason="so"
    )
    read = FlightRecord.from_json(written.to_json())
    assert read.to_json() == written.to_json()
    assert verdict(record(1, entry(1, 5)), read) == verdict(record(1, entry(1, 5)), written)


anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner),
    max_leaves=12,
)


@given(anything, st.sampled_from(["", "rank", "entries", "waiting", "closed"]))
def test_malformed_json_raises_only_argument_error(value: object, field: str) -> None:
    fields = json.loads(record(2, entry(2, 4)).to_json())
    try:
        read = FlightRecord.from_json(json.dumps({**fields, field: value} if field else value))
    except ArgumentError:
        return
    verdict(record(1, entry(1, 4)), read)


def test_record_is_picklable() -> None:
    exchange = Exchange(Ring, RawDDPAdapter(alone=True))
    exchange.shift(torch.ones(1))
    record: FlightRecord = pickle.loads(pickle.dumps(exchange.flight_record()))
    assert "test_flight_recorder.py:" in str(record.entries[-1].call_site)


def test_report_summarizes_all_ranks(tmp_path: Path) -> None:
    for rank in range(SIZE):
        name = "v" if rank == 2 else "kv"
        record(rank, entry(rank, 4, done=True), entry(rank, 5, name=name)).save(tmp_path)
    text = report(load(tmp_path))
    assert "rank 0 (host) waits in exchange #5 exchange(axis='ring') of 'kv'" in text
    assert "name: 'kv' / 'v' (rank 1 / rank 2)" in text
    (tmp_path / "run-rank3.json").unlink()
    assert "No record was found for rank 3" in report(load(tmp_path))


def test_empty_directory_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ArgumentError, match="expected files named"):
        load(tmp_path)


@pytest.mark.ranks(1, backend=None)
def test_snapshot_of_a_running_thread_survives_garbage_collection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On Python 3.11, a collection that released the GIL during the stack walk caused SIGSEGV."""

    def recurse(depth: int) -> None:
        return recurse(depth - 1) if depth else time.sleep(1e-5)

    monkeypatch.setattr("collectives.utils.call_site._LIBRARY_PREFIXES", (__name__,))
    recorder = FlightRecorder()
    recorder.set_thread(threading.current_thread())
    gc.callbacks.append(lambda *_: time.sleep(1e-4))
    gc.set_threshold(10)
    with ThreadPoolExecutor(1) as pool:
        records = pool.submit(lambda: [recorder.snapshot(0, 1) for _ in range(300)])
        while not records.done():
            recurse(random.randrange(500))
    assert all(record.call_site for record in records.result())
    assert gc.isenabled()
