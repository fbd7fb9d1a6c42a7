"""Uses the rendezvous store without depending on it.

A store whose host is lost or suspended blocks its clients indefinitely, and a distant one takes a
round trip for each request. A rank that is failing or exiting can wait for neither, so it keeps
track of how long the store usually takes, and of whether a request is overdue.

A store that has ended, usually with rank 0, must be left alone. For each request that fails, torch
logs a C++ stack trace, even if the job is healthy.
"""

from __future__ import annotations

import math
import time
import weakref
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

import torch.distributed as dist

from .._runtime.timeouts import CallTimeoutError, call_with_timeout, patience

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from torch.distributed import ProcessGroup, Store  # type: ignore[attr-defined]

T = TypeVar("T")

_MISSING = "\0missing"
_POLL_INTERVAL = 0.005  # In seconds.


def read_key(store: Store, key: str) -> bytes | None:
    """Return the value of a key, or ``None`` if it is not set, with a single request.

    ``get`` would block. ``compare_set`` changes nothing here, and returns the expected value for a
    key that is not set.
    """
    value = store.compare_set(key, _MISSING, _MISSING)
    if value == _MISSING.encode():
        return None
    return value


class StoreHealth:
    """What this process knows about the responsiveness of one store. Any thread may use this."""

    def __init__(self) -> None:
        self._round_trip: float | None = None
        self._due: dict[object, float] = {}  # When each request in flight should have returned.
        self._is_closed = False

    @property
    def round_trip(self) -> float:
        """The shortest time in seconds that a request has taken, or 0 before the first one."""
        return self._round_trip or 0.0

    @property
    def is_silent(self) -> bool:
        """Whether a request is overdue. Others would only queue behind it."""
        now = time.monotonic()
        deadlines = list(self._due.values())  # Other threads may change the dictionary.
        return any(due < now for due in deadlines)

    @contextmanager
    def waiting(self, requests: int = 1) -> Iterator[None]:
        """Record that the calling thread makes up to this many requests, one after the other.

        Raises:
            DistNetworkError: :meth:`close` has been called, or the connection has been lost.
        """
        token = object()
        seconds = patience(requests * self.round_trip)
        self._due[token] = time.monotonic() + seconds
        try:
            self._check_open()  # With the token in place, close() cannot overlook this request.
            yield
        except dist.DistNetworkError:
            self._is_closed = True  # torch's client never connects again.
            raise
        finally:
            del self._due[token]

    def _check_open(self) -> None:
        if self._is_closed:
            raise dist.DistNetworkError("the connection to the store is closed")

    def close(self) -> None:
        """Refuse further requests, and wait until those in flight have returned or are overdue."""
        self._is_closed = True
        while self._due and not self.is_silent:
            time.sleep(_POLL_INTERVAL)

    def read(self, store: Store, key: str) -> bytes | None:
        """Call :func:`read_key`, and measure the round trip."""
        start = time.monotonic()
        with self.waiting():
            value = read_key(store, key)
        seconds = time.monotonic() - start
        self._round_trip = min(seconds, self._round_trip or seconds)
        return value

    def attempt(self, function: Callable[[], T]) -> T | None:
        """Call a function that uses the store, or return ``None`` if the store is gone or silent.

        The function runs on another thread, which is abandoned if it blocks. It must make all its
        requests through :meth:`read` or within :meth:`waiting`.
        """

        def check() -> None:
            if self.is_silent:
                raise CallTimeoutError

        try:
            check()
            return call_with_timeout(function, seconds=math.inf, check=check)
        except (CallTimeoutError, RuntimeError, ValueError):
            return None


_health: weakref.WeakKeyDictionary[ProcessGroup, StoreHealth] = weakref.WeakKeyDictionary()


def default_store_health() -> StoreHealth:
    """Return the health of the default group's store, whose one connection all groups share."""
    assert dist.group.WORLD is not None
    return _health.setdefault(dist.group.WORLD, StoreHealth())
