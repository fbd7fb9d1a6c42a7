"""Whatever is in the store, a rank gets a sensible result or one of the library's errors."""

from __future__ import annotations

import json
import socket
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.distributed import (  # type: ignore[attr-defined]  # not in __all__
    FileStore,
    HashStore,
    Store,
    TCPStore,
)

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, errors
from collectives.autograd import fsdp
from collectives.connection import rendezvous
from collectives.connection.rendezvous import Rendezvous, group_store
from collectives.errors import (
    CollectivesError,
    ContextError,
    ExchangeError,
    ExchangeTimeout,
    MalformedRecord,
    PeerLost,
)
from collectives.integration import RollCall
from collectives.runtime.launch import Launch
from collectives.testing import simulate
from collectives.tools.doctor import Checkup
from collectives.tools.finding import Finding
from collectives.tools.reachability import Attempt, Listener, Network
from collectives.training import agreement
from collectives.transport import address, interfaces
from collectives.transport.interfaces import SocketAddress
from collectives.utils import torch_internals
from collectives.utils.records import (
    MAX_RECORD_BYTES,
    PathText,
    add_to_counter,
    encode,
    error_class,
    parse,
    read_counter,
)
from tests.support.fuzz import GARBAGE, corruptions

# ---- the parser ----------------------------------------------------------------------------------


class Inner(NamedTuple):
    number: int
    seconds: float


class Record(NamedTuple):
    text: str
    flag: bool
    state: Literal["a", 1]
    inner: Inner | None
    pairs: list[tuple[int, str]]
    ranks: tuple[int, ...]
    options: Mapping[str, str]


RECORD = Record("键", True, 1, Inner(-1, 0.5), [(2**63, "x")], (0, 2), {"a": "b"})


def test_record_survives_a_round_trip() -> None:
    assert repr(parse(Record, encode(RECORD), "it")) == repr(RECORD)
    assert parse(Inner | None, b"null", "it") is None
    assert parse(str, encode("a\udcff"), "it") == "a?"
    assert parse(PathText, json.dumps("a\udcff").encode(), "it") == "a\udcff"


WRONG: dict[str, tuple[object, bytes]] = {
    "not UTF-8": (str, b'"\xff"'),
    "UTF-16": (int, "1".encode("utf-16")),
    "deep": (list[int], b"[" * 100_000),
    "huge integer": (int, b"9" * 30),
    "huger integer": (int, b"9" * 5000),
    "huge integer for float": (float, b"9" * 400),
    "NaN": (float, b"NaN"),
    "overflow": (float, b"1e999"),
    "bool for int": (int, b"true"),
    "int for bool": (bool, b"1"),
    "bool for literal": (Literal[1], b"true"),
    "surrogate": (str, b'"\\ud800"'),
    "surrogate in a key": (Mapping[str, str], b'{"\\udcff": ""}'),
    "surrogate in a path": (PathText, b'"\\ud800"'),
    "too few fields": (Inner, b"[1]"),
    "too many fields": (Inner, b"[1, 2, 3]"),
    "text for fields": (tuple[str, str], b'"ab"'),
    "too long": (str, encode("a" * MAX_RECORD_BYTES)),
    "terminal escape": (int, b"\x1b[2J\n"),
}


@pytest.mark.parametrize("case", WRONG)
def test_error_is_one_short_line_with_a_remedy(case: str) -> None:
    kind, data = WRONG[case]
    with pytest.raises(MalformedRecord, match=r"^it is malformed: .*same version.*PORT") as caught:
        parse(kind, data, "it")
    assert str(caught.value).isprintable()
    assert len(str(caught.value)) < 500


@given(corruptions(encode(RECORD)))
def test_parser_returns_what_was_written_or_raises(data: bytes) -> None:
    with suppress(MalformedRecord):
        record = parse(Record, data, "it")
        assert parse(Record, encode(record), "it") == record


def test_every_name_leads_to_an_error_of_the_library() -> None:
    assert error_class("PeerLost") is PeerLost
    assert error_class("GatherWarning") is ExchangeError
    for name in [*dir(errors), "__class__", "SystemExit", ""]:
        assert issubclass(error_class(name), CollectivesError)


@pytest.mark.parametrize("kind", ["tcp", "file", "hash"])
def test_counter_that_is_no_number_leaves_the_store_usable(kind: str, tmp_path: Path) -> None:
    """After ``add``, a TCPStore would have closed the connection."""
    store: Store = HashStore()
    if kind == "file":
        store = FileStore(str(tmp_path / "store"), 1)
    elif kind == "tcp":
        store = TCPStore("127.0.0.1", 0, is_master=True, timeout=timedelta(seconds=20))
    assert read_counter(store, "count", "it") == 0
    assert add_to_counter(store, "count", 2, "it") == 2
    assert read_counter(store, "count", "it") == 2
    for value in ["x", "1x", "1.5", "[1]", "9" * 30, str(2**63 - 1)]:
        store.set("count", value)
        with pytest.raises(MalformedRecord):
            add_to_counter(store, "count", 1, "it")
        assert store.get("count") == value.encode()


# ---- the rendezvous ------------------------------------------------------------------------------


class TamperedStore:
    """A store in which the keys that contain a text have another value when they are read.

    Args:
        part: That text. A trailing ``$`` stands for the end of the key.
        tamper: Returns the new value, given the one that the ranks have written.
    """

    def __init__(self, part: str, tamper: Any) -> None:
        self._store: Any = HashStore()
        self._part = part
        self._tamper = tamper
        self.has_tampered = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def get(self, key: str) -> Any:
        self._before_read(key)
        return self._store.get(key)

    def add(self, key: str, amount: int) -> Any:
        self._before_read(key)
        return self._store.add(key, amount)

    def compare_set(self, key: str, expected: str, desired: str) -> Any:
        value = self._store.compare_set(key, expected, desired)
        return self.get(key) if self._store.check([key]) else value

    def _before_read(self, key: str) -> None:
        if self._part in f"{key}$" and not self.has_tampered:
            self.has_tampered = True
            valid = self._store.compare_set(key, "", "0")
            self._store.set(key, self._tamper(valid))


def meet(store: Any, *, fails: bool = False) -> None:
    """Take three ranks through a rendezvous in one thread, until they read every kind of key."""
    with (
        mock.patch.object(rendezvous, "host_identity", return_value="host"),
        mock.patch("secrets.token_hex", side_effect=[f"{i:016x}" for i in range(3)]),
        mock.patch.object(rendezvous, "_boot_id", return_value="boot"),
    ):
        ranks = [Rendezvous(store, rank, 3) for rank in range(3)]
    for rank in (0, 1, 0):
        ranks[rank].poll()
    if fails:
        ranks[2].fail(PeerLost("rank 2 raised ValueError"))
        ranks[1].poll()
    with mock.patch.object(rendezvous, "patience", return_value=0):
        assert isinstance(ranks[1]._name_missing_ranks(), str)
    for rank in (2, 0, 1, 2):
        result = ranks[rank].poll()
        if result is not None:
            assert rank in result.local_ranks
            assert list(result.local_ranks) == sorted({0, 1, 2} & set(result.local_ranks))
    with mock.patch.multiple(rendezvous, _MAX_LINGER_AFTER_SUCCESS=0, _LINGER=0):
        ranks[0]._wait_for_readers()


KEYS = ["leader", "updates", "attempt/", "failure/", "/queue$", "/queue/", "/progress", "result/"]


@pytest.mark.parametrize("key", [*KEYS, "/readers"])
@settings(max_examples=40)
@given(data=st.data())
def test_any_value_under_a_key_of_the_rendezvous(key: str, data: st.DataObject) -> None:
    store = TamperedStore(key, lambda valid: data.draw(corruptions(without_clock(valid))))
    try:
        meet(store, fails=key == "failure/")
    except CollectivesError as error:
        str(error).encode()
    assert store.has_tampered


def without_clock(record: bytes) -> bytes:
    """Replace the time in a failure, because Hypothesis needs the same input on every run."""
    fields = json.loads(record)
    if isinstance(fields, list) and isinstance(fields[-1], float):
        return encode([*fields[:-1], 1.5])
    return record


@pytest.mark.parametrize("key", KEYS)
def test_garbage_under_a_key_of_the_rendezvous_is_named(key: str) -> None:
    for garbage in GARBAGE:
        store = TamperedStore(key, lambda _, garbage=garbage: garbage)
        with pytest.raises(MalformedRecord, match=rf"{key.strip('$')}.* store \(rank . of 3\)"):
            meet(store, fails=key == "failure/")


def with_field(index: int, value: object) -> Any:
    def tamper(valid: bytes) -> bytes:
        fields = json.loads(valid)
        fields[index] = value
        return encode(fields)

    return tamper


@pytest.mark.parametrize(
    ("key", "index", "value", "problem"),
    [
        ("leader", 0, 1, "expected rank 0"),
        ("leader", 1, "a" * 10_000, "expected a nonce"),  # TCPStore would refuse such a key.
        ("/queue/", 0, 0, r"expected a rank in 1\.\.2"),
        ("/queue/", 0, 3, r"expected a rank in 1\.\.2"),
        ("/queue/", 4, {}, "lacks the protocol"),
        ("result/", 2, 3, "expected the ranks on this host"),
        ("result/", 0, -1, "expected the ranks on this host"),
        ("result/", 0, 2, "expected the ranks on this host"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_record_that_makes_no_sense(key: str, index: int, value: object, problem: str) -> None:
    with pytest.raises(MalformedRecord, match=problem):
        meet(TamperedStore(key, with_field(index, value)))


@pytest.mark.parametrize("key", ["leader", "/queue/"])
def test_peer_with_another_protocol_gets_the_message_about_versions(key: str) -> None:
    """Another version may also derive the job differently, and give its records other fields."""
    other = {"protocol": "6", "job": "another", "size": "3"}
    with (
        mock.patch.object(rendezvous, "job_id", return_value="this"),
        pytest.raises(ContextError, match=r"protocol is '6' there.*install the same version"),
    ):
        meet(TamperedStore(key, with_field(4, other)))
    with pytest.raises(MalformedRecord, match="Install the same version"):
        meet(TamperedStore(key, lambda _: b'{"protocol": 8}'))


@pytest.mark.slow_except("ranks=2-updates")
@pytest.mark.parametrize("key", ["updates", "failure//0"])
@pytest.mark.ranks(2)
def test_first_exchange_reports_a_malformed_store(key: str) -> None:
    assert dist.group.WORLD is not None
    group_store(dist.group.WORLD).set(key, "garbage")
    with (
        mock.patch.object(rendezvous, "job_id", return_value=""),
        pytest.raises(MalformedRecord, match=f"{key}.*garbage"),
    ):
        Exchange(Ring, RawDDPAdapter(), timeout=20).shift(torch.ones(1))
    dist.new_group()  # The user's connection to the store is still open.
    dist.barrier()


def test_timeout_is_still_reported_if_the_queue_is_forged() -> None:
    store = HashStore()
    leader = Rendezvous(store, 0, 2)
    leader.poll()
    store.set(f"{leader._run}/queue", "1000")
    with pytest.raises(ExchangeTimeout, match="rank 0 did not join"):
        Rendezvous(store, 1, 2).run(0)


# ---- other users of the store --------------------------------------------------------------------


@pytest.mark.parametrize("key", ["1/7$", "/arrived", "/error"])
@settings(max_examples=40)
@given(data=st.data())
def test_any_value_under_a_key_of_the_fsdp2_check(key: str, data: st.DataObject) -> None:
    store: Any = TamperedStore(key, lambda valid: data.draw(corruptions(valid)))
    group: Any = SimpleNamespace(size=lambda: 2)
    communicator: Any = SimpleNamespace(rank=0, size=2, shared_run_id=lambda _: "run")
    usages = [fsdp._ModuleUsage("first", calls=1, is_last=False)]
    with (
        mock.patch.multiple(fsdp, group_store=lambda *_, **__: store, _WAIT_SECONDS=0),
        mock.patch.object(torch_internals, "count_collectives", return_value=7),
        mock.patch.object(dist, "get_rank", return_value=0),
        suppress(MalformedRecord),
    ):
        for error in ("an error of another rank", None):
            reported = fsdp._Comparison(group, communicator).run(group, usages, error)
            (reported or "").encode()
    assert store.has_tampered


@settings(max_examples=60)
@given(data=st.data())
def test_any_report_to_the_doctor(data: st.DataObject) -> None:
    with mock.patch("collectives.tools.doctor._CHECKS", []):
        job = Checkup(Launch("test", 0, 2, 0, 0, one_host=True, job=""), 20.0)
    listener = Listener(SocketAddress("192.0.2.1", 5000), "eth0")
    report = job.report._replace(
        findings=(Finding("a problem", "a remedy"),),
        network=Network("host", listener, "a reason", [listener], "1-2"),
        attempts=(Attempt(0, "refused", ["eth0"]),),
    )
    store: Any = HashStore()
    store.set("found 1", data.draw(corruptions(encode(report))))
    with suppress(MalformedRecord), mock.patch("time.sleep"):
        job.finish_stage(store, "found")
    str(job).encode()


RECORDS_OF_RANK_1 = {
    "host": "other",
    "endpoints": [["192.0.2.2", 5000]],
    "offer": ["other", ["192.0.2.2"], {"own": ["192.0.2.3"]}, False, False],
}


def search_address(records: Mapping[str, bytes], connect: mock.Mock) -> None:
    """Run rank 0 of the search for gloo's address. ``connect`` keeps it off the network."""
    store: Any = HashStore()
    for name, record in RECORDS_OF_RANK_1.items():
        key = "address/host/1" if name == "host" else f"address/{name}/1/0"
        store.set(key, records.get(name, encode(record)))
    connect.side_effect = ConnectionRefusedError
    with (
        mock.patch.object(interfaces, "network_identity", return_value="own"),
        mock.patch.object(interfaces, "list_addresses", return_value=[]),
        mock.patch.object(socket.socket, "connect", connect),
    ):
        candidates = address.Candidates(preferred=["192.0.2.1"], fallbacks=[])
        found = address.AddressSearch(store, rank=0, size=2, timeout=20).run(candidates)
    assert found in ("192.0.2.1", "127.0.0.1", "::1")


@pytest.mark.parametrize("name", RECORDS_OF_RANK_1)
@settings(max_examples=40)
@given(data=st.data())
def test_any_value_under_a_key_of_the_search_for_an_address(name: str, data: st.DataObject) -> None:
    value = data.draw(corruptions(encode(RECORDS_OF_RANK_1[name])))
    with suppress(RuntimeError):  # The transport raises this as an error of the library.
        search_address({name: value}, mock.Mock())


def test_forged_endpoints_open_only_a_few_sockets() -> None:
    """A scope with a null byte would make ``connect`` raise a TypeError."""
    endpoints = [("2001:db8::1%\0", 1), *[("192.0.2.2", port) for port in range(1, 500)]]
    connect = mock.Mock()
    search_address({"endpoints": encode(endpoints)}, connect)
    assert 0 < connect.call_count <= address._MAX_CANDIDATES
    assert {call.args[0].address for call in connect.call_args_list} == {"192.0.2.2"}


@pytest.mark.ranks(2)
def test_roll_call_of_the_trainers_checks_its_counter() -> None:
    assert dist.group.WORLD is not None
    agreement.counters(dist.group.WORLD).set("Trainers", "garbage")
    with pytest.raises(MalformedRecord, match="count of Trainers"):
        RollCall("Trainers").answer()
    dist.barrier()


@pytest.mark.parametrize("message", [*GARBAGE[:5], b"7", b'[["a"]]'], ids=repr)
def test_gathered_json_is_checked(message: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    def program(adapter: Adapter) -> None:
        agreement.missing_somewhere(
            Exchange(Ring, adapter), "fit", {"rank": str(adapter.context().rank)}
        )

    monkeypatch.setattr(agreement, "gather_bytes", lambda *_: [b'[["a", ""]]', message])
    with pytest.raises(MalformedRecord, match=r"fit \(rank . of 2\): the message of rank 1"):
        simulate(2, program)
