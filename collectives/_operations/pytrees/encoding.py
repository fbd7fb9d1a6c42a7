"""Converts plain data to a message and back, at the speed of the C pickler.

A message is a header with the payload's length and CRC-32, followed by a pickle that only contains
built-in types. The unpickler can't look up any class or function, so a message can't run code. A
``Path`` or a NumPy scalar is stored as a *persistent id*, which is plain data as well.

The unpickler doesn't limit its memory use or recursion, so we never give it a payload that doesn't
match its header. That catches damaged and stray messages, but not forged ones. A forged pickle can
contain sets, bytes or cycles. It can also make the unpickler run out of memory (with a huge memo
index), or crash or hang while hashing a deeply nested key. If the program has unpickled a
``copyreg`` extension code, a forged message could call the class registered under it.

Callers limit a message's size, and only let a description specify tuples, lists and dicts as
containers. They reject tensor sizes that exceed the device's memory before allocating anything. The
items of a list of values are only checked by the sender.
"""

from __future__ import annotations

import pickle
import struct
import zlib
from io import BytesIO
from pathlib import Path
from typing import Any, NoReturn

import numpy as np

_HEADER = struct.Struct("<QI")
_PROTOCOL = 5


class _BuiltinPickler(pickle.Pickler):
    def reducer_override(self, obj: object) -> NoReturn:
        """Reject an object. The pickler doesn't call this for instances of the built-in types."""
        raise TypeError(f"cannot send a {type(obj).__name__} to another rank")


class _ConvertingPickler(_BuiltinPickler):
    def persistent_id(self, obj: object) -> object:
        """Return a replacement for a path or NumPy scalar. This is called for every object."""
        if isinstance(obj, Path):
            return [str(obj)]
        return obj.item() if isinstance(obj, np.generic) else None


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> NoReturn:
        """Reject every class and function."""
        raise ValueError(f"it refers to {module}.{name}")

    def persistent_load(self, pid: object) -> object:
        """Invert :meth:`_ConvertingPickler.persistent_id`. NumPy scalars stay Python scalars."""
        return Path(*pid) if type(pid) is list else pid


def encode(data: object) -> bytes:
    """Return the message for plain data, which must not contain a cycle."""
    try:
        payload = _pickle(_BuiltinPickler, data)
    except TypeError:
        payload = _pickle(_ConvertingPickler, data)
    return _header(payload) + payload


def decode(message: bytes) -> Any:
    """Invert :func:`encode`. A malformed message can raise any type of exception."""
    payload = message[_HEADER.size :]
    if not message.startswith(_header(payload)):
        raise ValueError("its length or checksum is wrong")
    return _Unpickler(BytesIO(payload)).load()


def find_end(messages: bytes, start: int = 0) -> int:
    """Return the end of the message that begins at ``start``, given concatenated messages."""
    length = int.from_bytes(messages[start : start + 8], "little")
    return start + _HEADER.size + length


def _header(payload: bytes) -> bytes:
    return _HEADER.pack(len(payload), zlib.crc32(payload))


def _pickle(kind: type[pickle.Pickler], data: object) -> bytes:
    file = BytesIO()
    pickler = kind(file, _PROTOCOL)
    # Turn off the memo. With it, the rows of [[0] * 3] * 2 would arrive as one shared list.
    pickler.fast = True
    pickler.dump(data)
    return file.getvalue()
