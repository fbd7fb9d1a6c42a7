"""A store that measures its traffic, for tests of how a protocol scales."""

from __future__ import annotations

from threading import Lock
from typing import TYPE_CHECKING

from torch.distributed import Store  # type: ignore[attr-defined]  # not in __all__

from collectives._runtime.store import single_process_store

if TYPE_CHECKING:
    import builtins
    from collections.abc import Sequence

    Value = str | bytes


class CountingStore(Store):
    """A thread-safe, in-process store that counts what a ``TCPStore`` would send and receive.

    A ``PrefixStore`` can wrap it, but does not keep it alive, so hold a reference to it.

    Attributes:
        bytes: The total size of all keys and values, in both directions. A number counts as 8.
        operations: The number of calls, each of which would be one request.
        largest_value: The size in bytes of the largest value that was written or read.
    """

    def __init__(self) -> None:
        super().__init__()
        self.bytes = self.operations = self.largest_value = 0
        self._store, self._lock = single_process_store(), Lock()

    def set(self, key: str, value: str) -> None:
        self._count([key], [value])
        self._store.set(key, value)

    def get(self, key: str) -> builtins.bytes:
        value = self._store.get(key)
        self._count([key], [value])
        return value

    def check(self, keys: list[str]) -> bool:
        self._count(keys, [])
        return self._store.check(keys)

    def add(self, key: str, value: int) -> int:
        self._count([key], [bytes(8), bytes(8)])
        return self._store.add(key, value)

    def compare_set(self, key: str, expected_value: str, desired_value: str) -> builtins.bytes:
        value = self._store.compare_set(key, expected_value, desired_value)
        self._count([key], [expected_value, desired_value, value])
        return value

    def multi_get(self, keys: list[str]) -> list[builtins.bytes]:
        values = self._store.multi_get(keys)
        self._count(keys, values)
        return values

    def multi_set(self, keys: list[str], values: list[str]) -> None:
        self._count(keys, values)
        self._store.multi_set(keys, values)  # type: ignore[attr-defined]  # missing from the stubs

    def _count(self, keys: Sequence[str], values: Sequence[Value]) -> None:
        sizes = [_size(value) for value in values]
        with self._lock:
            self.operations += 1
            self.bytes += sum(map(_size, keys)) + sum(sizes)
            self.largest_value = max([self.largest_value, *sizes])


def _size(value: Value) -> int:
    return len(value.encode() if isinstance(value, str) else value)
