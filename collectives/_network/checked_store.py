"""Gives the ranks of a process group their own keys in the store, with validated reads and waits.

A store can outlive a process group, and even a job (e.g. across torchrun restarts). Use
:func:`run_store` wherever the ranks already share a run ID, so that they never see stale keys.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from torch.distributed import PrefixStore, ProcessGroup, Store  # type: ignore[attr-defined]

from .._protocol import records
from .._protocol.description import digest, format_ranks
from .._runtime.polling import poll_intervals
from .._utils.reporting import at_rank
from .._utils.torch_internals import default_store, process_groups
from ..errors import ExchangeTimeout, MalformedRecord
from .store_health import StoreHealth, default_store_health

_MAX_COUNTER = 1 << 62  # The store's counters are signed 64-bit integers.


def group_store(group: ProcessGroup, purpose: str = "start") -> CheckedStore:
    """Return the keys of the default store that are reserved for this group and ``purpose``.

    Group names can differ across ranks, so the prefix is derived from the group's global ranks
    instead. Groups with the same ranks are distinguished by their creation order.
    """
    ranks = dist.get_process_group_ranks(group)
    groups = list(process_groups())
    same_ranks = [other for other in groups if dist.get_process_group_ranks(other) == ranks]
    index = same_ranks.index(group)
    store = PrefixStore(f"torch-collectives/{digest(ranks):x}/{index}/{purpose}", default_store())
    return CheckedStore(store, group.rank(), group.size(), default_store_health())


def run_store(group: ProcessGroup, run_id: str) -> CheckedStore:
    """Return the keys that are reserved for one run of this group."""
    return group_store(group).scope(run_id)


class CheckedStore:
    """One rank's view of a store. Reads raise ``MalformedRecord`` if a value is invalid.

    Args:
        raw: PyTorch's store.
        rank: This process's rank.
        size: The number of ranks that share the keys.
        health: Tracks whether the store is responding.
    """

    def __init__(self, raw: Store, rank: int, size: int, health: StoreHealth | None = None) -> None:
        self.raw = raw
        self.rank = rank
        self.size = size
        self.health = health or StoreHealth()
        self._prefix = ""
        self._written: set[str] = set()  # Shared with every scope, so it includes their prefixes.

    def scope(self, name: str) -> CheckedStore:
        """Return a view that puts ``name`` in front of every key."""
        view = CheckedStore(PrefixStore(name, self.raw), self.rank, self.size, self.health)
        view._prefix = f"{self._prefix}{name}/"
        view._written = self._written
        return view

    def leave(self) -> None:
        """Stop using this scope. The last rank to leave deletes the keys that any rank wrote."""
        # Each rank reports its own keys, because list_keys() would download the entire store.
        own = [key for key in self._written.copy() if key.startswith(self._prefix)]
        self.write(f"keys/{self.rank}", [key.removeprefix(self._prefix) for key in own])
        if self.increment("ranks left") < self.size:
            return
        keys = {"ranks left"}
        for rank in range(self.size):
            keys.add(f"keys/{rank}")
            keys.update(self.read(f"keys/{rank}", list[str]) or [])
        for key in keys:
            self.delete(key)

    # ---- records ---------------------------------------------------------------------------------

    def read[T](self, key: str, kind: type[T]) -> T | None:
        """Return the record stored under ``key``, or ``None`` if the key isn't set."""
        data = self.health.read(self.raw, key)
        if data is None:
            return None
        return records.parse(kind, data, self.describe(key))

    def has_all(self, keys: list[str]) -> bool:
        """Return whether all of these keys are set."""
        with self.health.track_requests():
            return not keys or self.raw.check(keys)

    def write(self, key: str, record: object) -> None:
        """Set a key."""
        self.write_bytes(key, records.encode(record))

    def write_bytes(self, key: str, data: bytes) -> None:
        """Set a key to a value that's already encoded."""
        self._written.add(self._prefix + key)
        with self.health.track_requests():
            self.raw.set(key, data)  # type: ignore[arg-type]

    def write_if_unset(self, key: str, record: object) -> bytes:
        """Set a key, unless another rank already set it, and return its encoded value."""
        self._written.add(self._prefix + key)
        with self.health.track_requests():
            return self.raw.compare_set(key, "", records.encode(record).decode())

    def write_all(self, records_by_key: Mapping[str, object]) -> None:
        """Set multiple keys in a single request."""
        self._written.update(self._prefix + key for key in records_by_key)
        values = [records.encode(record) for record in records_by_key.values()]
        with self.health.track_requests():
            self.raw.multi_set(list(records_by_key), values)  # type: ignore[attr-defined]

    def delete(self, key: str) -> None:
        """Remove a key, if it's set."""
        with self.health.track_requests():
            self.raw.delete_key(key)

    def describe(self, key: str) -> str:
        """Describe a key's value for use in an error message."""
        return f"the value of {key!r} in the store {at_rank(self)}"

    def reject(self, key: str, record: object, problem: str) -> MalformedRecord:
        """Return the error to raise for a record that has the right type but invalid contents."""
        return records.malformed(self.describe(key), records.encode(record), problem)

    # ---- counters --------------------------------------------------------------------------------

    def count(self, key: str) -> int:
        """Return the value of a counter, using a single request. Counters start at 0.

        The usual ``store.add(key, 0)`` isn't safe here. If the value isn't a number, ``TCPStore``
        closes the client's connection, which the user's process groups also depend on.
        """
        count = records.parse(int, self.write_if_unset(key, 0), self.describe(key))
        if abs(count) >= _MAX_COUNTER:
            raise self.reject(key, count, "expected a count")
        return count

    def increment(self, key: str, amount: int = 1) -> int:
        """Validate a counter, add to it, and return its new value."""
        self.count(key)
        with self.health.track_requests():
            return self.raw.add(key, amount)

    # ---- waiting for other ranks -----------------------------------------------------------------

    def wait_for(self, keys: Mapping[int, str], deadline: float, *, num_pollers: int) -> None:
        """Wait until other ranks have set their keys for one step of connecting.

        We poll because ``store.wait`` would block other threads from using the same store client.
        All steps of a connection attempt must use the same scope.

        Args:
            keys: Maps each rank that we're waiting for to the key that it will set.
            deadline: The ``time.monotonic()`` value at which to give up.
            num_pollers: How many ranks may be polling the store at the same time.

        Raises:
            ExchangeTimeout: ``deadline`` passed.
        """
        intervals = poll_intervals(num_pollers)
        report_at = (time.monotonic() + deadline) / 2
        while not self.has_all(list(keys.values())):
            now = time.monotonic()
            if now > deadline and (missing := self._find_missing_ranks(keys)):
                raise ExchangeTimeout(
                    f"rank {self.rank} timed out waiting for {format_ranks(missing)} while the"
                    " ranks were connecting. Check the missing ranks' logs."
                )
            if now > report_at:
                # Keep the ranks that are waiting for us from blaming us when they time out.
                self.write(f"waiting/{self.rank}", list(self._unset(keys).items()))
                report_at = math.inf
            time.sleep(next(intervals))

    def gather(
        self, keys: Mapping[int, str], kind: object, deadline: float, *, num_pollers: int
    ) -> list[Any]:
        """Call :meth:`wait_for`, and return the values parsed as ``kind``."""
        self.wait_for(keys, deadline, num_pollers=num_pollers)
        names = list(keys.values())
        with self.health.track_requests():
            values = self.raw.multi_get(names)
        pairs = zip(names, values, strict=True)
        return [records.parse(kind, value, self.describe(key)) for key, value in pairs]

    def _find_missing_ranks(self, keys: Mapping[int, str]) -> list[int]:
        """Return the ranks that are keeping these keys from being set.

        For example, if we need a key from rank 0, which is waiting for rank 2, this returns [2].
        """
        missing = []
        late = list(self._unset(keys))
        for rank in late:  # The list grows as we follow the waits.
            awaited = self.read(f"waiting/{rank}", list[tuple[int, str]]) or []
            blockers = self._unset(dict(awaited))
            if not blockers:
                missing.append(rank)
            late.extend(blockers.keys() - late)
        return sorted(missing or late)

    def _unset(self, keys: Mapping[int, str]) -> dict[int, str]:
        return {rank: key for rank, key in keys.items() if not self.has_all([key])}
