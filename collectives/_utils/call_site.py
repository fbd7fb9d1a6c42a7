"""Locates the user code that called the library."""

from __future__ import annotations

import sys
import traceback
from types import CodeType, FrameType
from typing import NamedTuple

from torch import nn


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
        for start, end, line in self.code.co_lines():
            if start <= self.offset < end:
                return line or self.code.co_firstlineno
        return self.code.co_firstlineno

    def __str__(self) -> str:
        return "?" if self.code is None else f"{self.filename}:{self.line}"


_LIBRARY_PREFIXES = ("collectives.", "torch.")


def find_call_site(own_frames: int = 0) -> CallSite:
    """Return the innermost frame outside this library and torch. It prints as ``file:line``.

    The search skips ``own_frames``, which are known to be ours, because each frame takes time.
    """
    frame: FrameType | None = sys._getframe(own_frames + 1)
    while frame and frame.f_globals.get("__name__", "").startswith(_LIBRARY_PREFIXES):
        frame = frame.f_back
    return CallSite(frame.f_code, frame.f_lasti) if frame else CallSite(code=None, offset=0)


def find_direct_caller(depth: int) -> CallSite | None:
    """Return the frame that is ``depth`` calls above the caller, if it is user code."""
    frame = sys._getframe(depth + 1)
    module = frame.f_globals.get("__name__", "")
    if module.startswith(_LIBRARY_PREFIXES):
        return None
    return CallSite(frame.f_code, frame.f_lasti)


def find_running_modules() -> list[nn.Module]:
    """Return the modules whose methods have led to the caller. This is too slow for every step."""
    owners = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        # torch.export may trace its argument without calling it.
        name = "mod" if frame.f_code.co_name == "export" else "self"
        owners.append(frame.f_locals.get(name))
    return [owner for owner in owners if isinstance(owner, nn.Module)]
