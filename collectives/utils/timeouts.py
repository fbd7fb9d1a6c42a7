"""Timeouts for blocking calls that cannot be interrupted."""

from __future__ import annotations

import atexit
import threading
import time
import weakref
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class CallTimeoutError(Exception):
    """A call did not return in time. It is left behind in its thread."""


_EXIT_PATIENCE = 1.0  # seconds that the end of the process waits for calls left behind
_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()


def call_with_timeout(
    function: Callable[[], T], seconds: float, check: Callable[[], None] | None = None
) -> T:
    """Return what ``function`` returns, waiting at most so many seconds.

    Some calls of torch (its store, connecting) can block for ever, deaf to Ctrl-C. So the call runs
    in a thread of its own, which is left behind when the time is up.

    Args:
        function: Called once.
        seconds: To wait for it.
        check: Called 20 times a second while waiting; what it raises ends the wait.

    Raises:
        CallTimeoutError: It did not return in time.
    """
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(function())
        except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
            errors.append(error)

    thread = threading.Thread(target=run, name="collectives-bounded", daemon=True)
    _threads.add(thread)
    thread.start()
    end = time.monotonic() + seconds
    while thread.is_alive():
        thread.join(min(0.05, max(0.0, end - time.monotonic())))
        if thread.is_alive() and time.monotonic() > end:
            raise CallTimeoutError(f"no answer within {seconds:g} s")
        if check is not None and thread.is_alive():
            check()
    if errors:
        raise errors[0]
    return results[0]


def _join_threads() -> None:
    # A thread that returns from C++ while the interpreter ends would abort the process.
    end = time.monotonic() + _EXIT_PATIENCE
    for thread in list(_threads):
        thread.join(max(0.0, end - time.monotonic()))


atexit.register(_join_threads)
