"""Tests for the parser of the records that processes share."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Literal, NamedTuple

import pytest

from collectives._protocol.records import MAX_RECORD_BYTES, PathText, encode, parse
from collectives.errors import MalformedRecord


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


def test_a_type_alias_is_checked_like_its_value() -> None:
    type Pair = tuple[int, str]
    assert parse(list[Pair], b'[[1, "a"]]', "the pairs") == [(1, "a")]
    with pytest.raises(MalformedRecord, match="a value of type str"):
        parse(list[Pair], b"[[1, 2]]", "the pairs")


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
def test_error_is_one_short_line_with_a_hint(case: str) -> None:
    kind, data = WRONG[case]
    with pytest.raises(MalformedRecord, match=r"^it is malformed: .*same version.*PORT") as caught:
        parse(kind, data, "it")
    assert str(caught.value).isprintable()
    assert len(str(caught.value)) < 500
