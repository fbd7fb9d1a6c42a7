"""Locates the line of user code that called the library."""

from __future__ import annotations

import sys
from types import CodeType, FrameType
from typing import NamedTuple


class CallSite(NamedTuple):
    """A location in user code. The line number is resolved lazily, because that is slow."""

    code: CodeType | None
    offset: int

    @property
    def filename(self) -> str:
        """The path of the source file."""
        return "?" if self.code is None else self.code.co_filename

    @property
    def line(self) -> int:
        """The line number, or 0 if the location is unknown."""
        if self.code is None:
            return 0
        lines = (n for start, end, n in self.code.co_lines() if start <= self.offset < end)
        return next(lines, None) or self.code.co_firstlineno

    def __str__(self) -> str:
        return "?" if self.code is None else f"{self.filename}:{self.line}"


_LIBRARY_PREFIXES = ("collectives.", "torch.")


def find_call_site() -> CallSite:
    """Return the innermost frame outside this library and torch."""
    found: FrameType | None = sys._getframe(1)
    while found is not None and found.f_globals.get("__name__", "").startswith(_LIBRARY_PREFIXES):
        found = found.f_back
    return CallSite(found.f_code, found.f_lasti) if found is not None else CallSite(None, 0)
