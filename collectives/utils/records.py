"""Encodes the records that processes share, and checks the ones that arrive.

Anyone who can reach the store can write to it, and a peer may run another version of the library.
A record is therefore compared with its type before it is used. This checks only the form. Whether
a number is a rank of the group, for example, is for the caller to check, with :func:`malformed`.
"""

from __future__ import annotations

import json
import math
import types
from collections.abc import Mapping
from functools import cache
from typing import Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints, overload

from .. import errors
from ..errors import CollectivesError, ExchangeError

T = TypeVar("T")

MAX_RECORD_BYTES = 1 << 20
_MAX_INTEGER = 1 << 64
_EXCERPT_BYTES = 60


class MalformedRecord(ExchangeError):  # noqa: N818
    """Bytes from another process do not have the form that this version of the library writes."""


def malformed(what: str, data: bytes, problem: str) -> MalformedRecord:
    """Return the error for a record that cannot be used.

    Args:
        what: What was being read, and by whom, such as ``"the status of rank 1 (rank 0 of 2)"``.
        data: The record. The message shows its beginning, with control characters escaped.
        problem: What is wrong with it.
    """
    excerpt = repr(data[:_EXCERPT_BYTES])
    if len(data) > _EXCERPT_BYTES:
        excerpt += "..."
    return MalformedRecord(
        f"{what} is malformed: {problem}, in {excerpt}. Install the same version of"
        " torch-collectives on all ranks. If they have it, another program or job writes to this"
        " job's store or ports, so give the job its own MASTER_PORT."
    )


def encode(record: object) -> bytes:
    """Return a record as JSON that :func:`parse` accepts.

    Python represents the undecodable bytes of a path as lone surrogates. They become ``?``.
    """
    return json.dumps(record, ensure_ascii=False).encode(errors="replace")


@overload
def parse(kind: type[T], data: bytes, what: str) -> T: ...
@overload
def parse(kind: object, data: bytes, what: str) -> Any: ...
def parse(kind: object, data: bytes, what: str) -> Any:
    """Decode JSON from another process, and check that it has the given type.

    Args:
        kind: ``int``, ``float``, ``str``, ``bool``, a ``Literal``, or a ``NamedTuple``,
            ``X | None``, ``list[X]``, ``tuple[X, Y]``, ``tuple[X, ...]`` or ``Mapping[str, X]``
            of these.
        data: The result of :func:`encode`, or a counter of the store.
        what: What is being read, for the error message.

    Raises:
        MalformedRecord: ``data`` is anything else.

    Example:
        >>> parse(list[tuple[int, str]], b'[[1, "a"]]', "the list of names")
        [(1, 'a')]
    """
    if len(data) > MAX_RECORD_BYTES:
        raise malformed(what, data, f"it has {len(data)} bytes, more than {MAX_RECORD_BYTES}")
    try:
        value = json.loads(data.decode())
    except (ValueError, RecursionError):
        raise malformed(what, data, "it is not valid JSON") from None
    try:
        return _convert(kind, value)
    except _WrongTypeError as error:
        raise malformed(what, data, f"expected {error}") from None


def error_class(name: str) -> type[CollectivesError]:
    """Return the exception class that another rank has named, or ``ExchangeError`` if unknown."""
    if name == MalformedRecord.__name__:
        return MalformedRecord
    found = vars(errors).get(name)
    if isinstance(found, type) and issubclass(found, CollectivesError):
        return found
    return ExchangeError


class _WrongTypeError(Exception):
    """A value does not have its type. The message is what was expected."""


def _expect(condition: bool, expected: str) -> None:
    if not condition:
        raise _WrongTypeError(expected)


def _convert(kind: Any, value: Any) -> Any:
    """Return a JSON value as an instance of ``kind``, whose nesting bounds the recursion."""
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin in (Union, types.UnionType):
        if value is None:
            return None
        (present,) = set(arguments) - {types.NoneType}
        return _convert(present, value)
    if origin is Literal:
        # The types are compared too, because True == 1.
        choices = [(type(choice), choice) for choice in arguments]
        _expect((type(value), value) in choices, f"one of {arguments}")
        return value
    if origin is Mapping:
        _expect(type(value) is dict, "a mapping")
        return {_convert(str, key): _convert(arguments[1], item) for key, item in value.items()}
    if origin is list or (origin is tuple and arguments[-1] is ...):
        _expect(type(value) is list, "a list")
        return origin([_convert(arguments[0], item) for item in value])
    if origin is tuple:
        return tuple(_convert_fields(arguments, value))
    if issubclass(kind, tuple):
        return kind(*_convert_fields(_field_types(kind), value))
    return _convert_scalar(kind, value)


def _convert_fields(kinds: tuple[Any, ...], value: Any) -> list[Any]:
    _expect(type(value) is list and len(value) == len(kinds), f"a list of {len(kinds)} fields")
    return [_convert(kind, item) for kind, item in zip(kinds, value, strict=True)]


def _convert_scalar(kind: type, value: Any) -> Any:
    if kind is float and type(value) is int:
        value = float(_convert_scalar(int, value))
    _expect(type(value) is kind, f"a value of type {kind.__name__}")
    if kind is int:
        _expect(abs(value) < _MAX_INTEGER, "an integer of at most 64 bits")
    elif kind is float:
        _expect(math.isfinite(value), "a finite number")
    elif kind is str:
        _expect(value.encode(errors="replace").decode() == value, "text without lone surrogates")
    return value


@cache
def _field_types(record: type) -> tuple[Any, ...]:
    # Modules usually import Mapping only for type checkers.
    hints = get_type_hints(record, localns={"Mapping": Mapping})
    return tuple(hints.values())
