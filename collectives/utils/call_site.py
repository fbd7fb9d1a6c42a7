"""Locates the line of user code that called the library."""

from __future__ import annotations

import sys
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


def find_call_site() -> CallSite:
    """Return the innermost frame outside this library and torch."""
    found: FrameType | None = sys._getframe(1)
    while found is not None and found.f_globals.get("__name__", "").startswith(_LIBRARY_PREFIXES):
        found = found.f_back
    return CallSite(found.f_code, found.f_lasti) if found is not None else CallSite(None, 0)
