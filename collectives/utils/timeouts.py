"""Timeouts for blocking calls that cannot be interrupted."""

from __future__ import annotations

import atexit
import threading
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class CallTimeoutError(Exception):
    """A call timed out. It keeps running on its daemon thread."""


_EXIT_TIMEOUT = 1.0  # Seconds to wait for abandoned calls at interpreter exit.
_THREAD_NAME = "collectives-call"


def call_with_timeout(
    function: Callable[[], T], seconds: float, check: Callable[[], None] | None = None
) -> T:
    """Call ``function`` on a daemon thread and return its result.

    Store and connection calls in torch can block indefinitely and ignore Ctrl-C. Running them on
    another thread keeps the caller responsive.

    Args:
        function: The function to call.
        seconds: The timeout.
        check: Called every 50 ms while waiting. It may raise to end the wait.

    Raises:
        CallTimeoutError: The function did not return in time.
    """
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(function())
        except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
            errors.append(error)

    thread = threading.Thread(target=run, name=_THREAD_NAME, daemon=True)
    thread.start()
    end = time.monotonic() + seconds
    while thread.is_alive():
        thread.join(min(0.05, max(0.0, end - time.monotonic())))
        if thread.is_alive() and time.monotonic() > end:
            raise CallTimeoutError(f"no response within {seconds:g} s")
        if check is not None and thread.is_alive():
            check()
    if errors:
        raise errors[0]
    return results[0]


def join_threads(name: str, timeout: float) -> None:
    """Wait up to ``timeout`` seconds for all threads with the given name.

    A daemon thread that returns from C++ during interpreter shutdown aborts the process.
    """
    deadline = time.monotonic() + timeout
    for thread in threading.enumerate():
        if thread.name == name and thread.is_alive():
            thread.join(max(0.0, deadline - time.monotonic()))


atexit.register(join_threads, _THREAD_NAME, _EXIT_TIMEOUT)
