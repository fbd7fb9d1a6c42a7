"""Locates the line of user code that called the library."""

from __future__ import annotations

import gc
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import NamedTuple


class CallSite(NamedTuple):
    """A location in user code. The line number is resolved lazily, because that is slow."""

    code: CodeType | None
    offset: int

    def __str__(self) -> str:
        if self.code is None:
            return "?"
        lines = (n for start, end, n in self.code.co_lines() if start <= self.offset < end)
        return f"{self.code.co_filename}:{next(lines, None) or self.code.co_firstlineno}"


_LIBRARY_PREFIXES = ("collectives.", "torch.")


def find_call_site(frame: FrameType | None = None) -> CallSite:
    """Return the innermost frame outside this library and torch, starting from ``frame``."""
    found: FrameType | None = frame or sys._getframe(1)
    while found is not None and found.f_globals.get("__name__", "").startswith(_LIBRARY_PREFIXES):
        found = found.f_back
    return CallSite(found.f_code, found.f_lasti) if found is not None else CallSite(None, 0)


# The lock keeps other readers, and forked children, from seeing the collector as disabled.
_gc_lock = threading.RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_gc_lock.acquire, after_in_parent=_gc_lock.release, after_in_child=_gc_lock.release
    )


@contextmanager
def thread_frame(ident: int | None) -> Iterator[FrameType | None]:
    """Yield the innermost frame of a thread, whose stack may be read inside the context.

    Python 3.11 allocates frame objects on access, which can start a garbage collection. If that
    releases the GIL, the other thread may pop the frame, and the interpreter crashes. The collector
    is therefore paused.
    """
    with _gc_lock:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            yield sys._current_frames().get(ident or 0)
        finally:
            if was_enabled:
                gc.enable()
