"""A store that measures its traffic, for testing how protocols scale."""

from __future__ import annotations

from threading import Lock
from typing import TYPE_CHECKING

from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

if TYPE_CHECKING:
    import builtins
    from collections.abc import Sequence

    Value = str | bytes


class CountingStore(Store):
    """A thread-safe, in-process store that counts what a ``TCPStore`` would send and receive.

    You can wrap it in a ``PrefixStore``, but that won't keep it alive, so keep your own reference
    to it. Reading a missing key raises an error instead of waiting.

    Attributes:
        bytes: The total size of all keys and values, in both directions. A number counts as 8
            bytes.
        operations: The number of calls, each of which would be one request.
        largest_value: The size in bytes of the largest value that was written or read.
    """

    def __init__(self) -> None:
        super().__init__()
        self.bytes = self.operations = self.largest_value = 0
        # Use a dict, because Windows has no HashStore and a FileStore takes minutes with thousands
        # of ranks.
        self._values: dict[str, builtins.bytes] = {}
        self._lock = Lock()

    def set(self, key: str, value: str) -> None:
        self.multi_set([key], [value])

    def get(self, key: str) -> builtins.bytes:
        return self.multi_get([key])[0]

    def check(self, keys: list[str]) -> bool:
        with self._lock:
            self._count(keys, [])
            return all(key in self._values for key in keys)

    def add(self, key: str, value: int) -> int:
        with self._lock:
            self._count([key], [bytes(8), bytes(8)])
            total = int(self._values.get(key, 0)) + value
            self._values[key] = _encode(str(total))
            return total

    def compare_set(self, key: str, expected_value: str, desired_value: str) -> builtins.bytes:
        with self._lock:
            if self._values.get(key, b"") == _encode(expected_value):
                self._values[key] = _encode(desired_value)
            value = self._values.get(key, _encode(expected_value))
            self._count([key], [expected_value, desired_value, value])
            return value

    def multi_get(self, keys: list[str]) -> list[builtins.bytes]:
        with self._lock:
            values = [self._values[key] for key in keys]
            self._count(keys, values)
            return values

    def multi_set(self, keys: list[str], values: list[str]) -> None:
        with self._lock:
            self._count(keys, values)
            self._values.update(zip(keys, map(_encode, values), strict=True))

    def _count(self, keys: Sequence[str], values: Sequence[Value]) -> None:
        sizes = [len(_encode(value)) for value in values]
        self.operations += 1
        self.bytes += sum(len(_encode(key)) for key in keys) + sum(sizes)
        self.largest_value = max([self.largest_value, *sizes])


def _encode(value: Value) -> bytes:
    return value.encode() if isinstance(value, str) else value
