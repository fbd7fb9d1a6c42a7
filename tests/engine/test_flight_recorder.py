"""Slow is never called wrong, wrong is always named, and what is written can be read."""

from __future__ import annotations

import json
import pickle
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
    difference,
    judge,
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
    owner: int = 1,
) -> Entry:
    """Return an exchange of one rank of a ring, as the communicator records it."""
    ring = Ring(SIZE, periodic=periodic)
    plan = plan_exchange(ring, rank, 0) if both_ways else plan_shift(ring, rank, 0, 1)
    specs = (Spec(shape, dtype),) * len(plan.sends)
    identity = Identity(name, repr(ring), "auto")
    messages = plan_messages(plan, rank, specs, specs, identity, phase, grad=grad)
    description = messages.description._replace(step=step)
    made = Entry(number, description, messages.peers, "train.py:7", owner)
    made.finished = float(done)
    return made


def record(rank: int, *entries: Entry, waits: bool = True, **said: object) -> FlightRecord:
    """Return what a rank says that waits in the last of its exchanges."""
    waiting = entries[-1] if waits and entries else None
    return FlightRecord(
        rank, SIZE, "run", "host", 1, 9.0, "train.py:9", True, waiting, entries, **said  # type: ignore[arg-type]
    )  # fmt: skip


def verdict(mine: FlightRecord, theirs: FlightRecord) -> str:
    found = judge(mine, theirs)
    return "" if found is None else f"{found.kind}: {found.text}"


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
def test_another_exchange_with_the_same_number_is_proof(what: str) -> None:
    ends = {1: entry(1, 5), 2: entry(2, 5, **DIFFERENT[what])}  # type: ignore[arg-type]
    for rank, peer in ((1, 2), (2, 1)):
        text = verdict(record(rank, ends[rank]), record(peer, ends[peer]))
        assert text.startswith("ExchangeMismatch: the ranks are in different exchanges; ")
        assert what in text
        assert "rank 1 waits in exchange #5" in text
        assert "rank 2 waits in exchange #5" in text


def test_where_nothing_is_differentiable_the_grad_mode_may_differ() -> None:
    ends = [entry(rank, 5, dtype=torch.int32, grad=rank == 1) for rank in (1, 2)]
    assert verdict(record(1, ends[0]), record(2, ends[1])) == ""
    assert difference(ends[0].description, ends[1].description) == ""


def test_a_backward_and_a_forward_that_wait_for_each_other_are_proof() -> None:
    mine = record(1, entry(1, 4, done=True), entry(1, 4, phase="backward"))
    theirs = record(2, entry(2, 4, done=True), entry(2, 5))
    for text in (verdict(mine, theirs), verdict(theirs, mine)):
        assert "phase: " in text
        assert "exchange.join(loss)" in text


def test_a_rank_that_left_without_posting_it_is_proof() -> None:
    mine = record(1, entry(1, 4, done=True), entry(1, 5))
    gone = record(2, entry(2, 4, done=True), waits=False, left="ended after 4 exchanges")
    assert verdict(mine, gone).endswith("for rank 2, which ended after 4 exchanges")
    assert verdict(mine, record(2, entry(2, 5, done=True), waits=False, left="ended")) == ""


def test_a_closed_exchange_is_proof_against_its_forward_only() -> None:
    closed = record(2, entry(2, 4, done=True), waits=False, closed=(1,))
    before = entry(1, 4, done=True)
    assert "closed that Exchange after 4" in verdict(record(1, before, entry(1, 5)), closed)
    assert verdict(record(1, before, entry(1, 5, owner=2)), closed) == ""  # it may be slow
    assert verdict(record(1, before, entry(1, 4, phase="backward")), closed) == ""


def test_a_record_that_goes_back_too_little_is_no_proof() -> None:
    mine = record(1, entry(1, 4, done=True), entry(1, 4, phase="backward"))
    ahead = record(2, entry(2, 90, done=True), waits=False, left="ended after 90 exchanges")
    assert verdict(mine, ahead) != ""
    assert verdict(mine, replace(ahead, complete=False)) == ""


SLOW = {
    "the same exchange": (record(1, entry(1, 5)), record(2, entry(2, 5))),
    "nothing said yet": (record(1, entry(1, 5)), record(2)),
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
def test_slow_is_not_wrong(why: str) -> None:
    assert verdict(*SLOW[why]) == ""


@given(
    finished=st.lists(st.integers(0, 12), min_size=SIZE, max_size=SIZE),
    started=st.integers(0, 12),
    kept=st.integers(1, 24),
    backward_from=st.integers(1, 12),
)
def test_ranks_that_run_one_program_are_never_called_wrong(
    finished: list[int], started: int, kept: int, backward_from: int
) -> None:
    """Wherever each of them is, however many exchanges it has started, and however few it keeps.

    The program: some forward exchanges, then the backward of each, last to first, and so on.
    """
    program = [(n, "forward") for n in range(1, backward_from + 1)]
    program += [(n, "backward") for n in range(backward_from, 0, -1)]
    program += [(n, "forward") for n in range(backward_from + 1, backward_from + 30)]

    def stands(rank: int) -> FlightRecord:
        done = finished[rank]
        entries = [
            entry(rank, n, name=f"x{n % 3}", step=(n // 4,), phase=phase, done=i < done)
            for i, (n, phase) in enumerate(program[: done + started + 1])
        ]
        known = record(rank, *entries[-kept:])
        return replace(known, waiting=entries[done], complete=kept >= len(entries))

    records = [stands(rank) for rank in range(SIZE)]
    assert not any(judge(mine, theirs) for mine in records for theirs in records)


# ---- files ---------------------------------------------------------------------------------------


def test_a_record_is_read_as_it_was_written() -> None:
    written = record(2, entry(2, 4, done=True), entry(2, 5, name="v"), closed=(1,), left="so")
    read = FlightRecord.from_json(written.to_json())
    assert read.to_json() == written.to_json()
    assert verdict(record(1, entry(1, 5)), read) == verdict(record(1, entry(1, 5)), written)


anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner),
    max_leaves=12,
)


@given(anything, st.sampled_from(["", "rank", "entries", "waiting", "closed"]))
def test_anything_else_is_refused_or_still_a_record(value: object, field: str) -> None:
    facts = json.loads(record(2, entry(2, 4)).to_json())
    try:
        read = FlightRecord.from_json(json.dumps({**facts, field: value} if field else value))
    except ArgumentError:
        return
    verdict(record(1, entry(1, 4)), read)


def test_a_record_can_be_sent_to_another_process() -> None:
    exchange = Exchange(Ring, RawDDPAdapter(alone=True))
    exchange.shift(torch.ones(1))
    record: FlightRecord = pickle.loads(pickle.dumps(exchange.flight_record()))
    assert "test_flight_recorder.py:" in str(record.entries[-1].place)


def test_the_files_of_all_ranks_say_who_was_where(tmp_path: Path) -> None:
    for rank in range(SIZE):
        name = "v" if rank == 2 else "kv"
        record(rank, entry(rank, 4, done=True), entry(rank, 5, name=name)).save(tmp_path)
    text = report(load(tmp_path))
    assert "rank 0 (host) waits in exchange #5 exchange(axis='ring') of 'kv'" in text
    assert "name: 'kv' / 'v' (rank 1 / rank 2)" in text
    (tmp_path / "run-rank3.json").unlink()
    assert "There is no file of rank 3" in report(load(tmp_path))


def test_a_folder_without_records_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ArgumentError, match="expected files named"):
        load(tmp_path)
