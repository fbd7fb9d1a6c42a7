"""Removes this library's frames from the traceback of an ``ExchangeError``.

When one rank fails, every rank prints a traceback, and our frames would bury the message.

Python adds frames to a traceback while the exception propagates, so they can't be removed where it
is raised. Instead, each entry point is decorated with ``short_traceback`` from ``_engine``.
"""

from __future__ import annotations

import os
from pathlib import Path

from ..errors import ExchangeError

FULL_TRACEBACK = "COLLECTIVES_FULL_TRACEBACK"

_ROOT = Path(__file__).parents[2]
# `adapters` is a namespace package, so it may also contain other people's modules.
_OUR_PATHS = (
    f"{_ROOT / 'collectives'}{os.sep}",
    f"{_ROOT / 'adapters/_lightning'}{os.sep}",
    str(_ROOT / "adapters/raw_ddp.py"),
)


def hide_internal_frames(error: BaseException | None) -> None:
    """Remove our frames from the traceback of an ``ExchangeError``. Ignore any other exception.

    Follow this with a bare ``raise``, because ``raise error`` would add the caller's frame again.
    """
    if not isinstance(error, ExchangeError) or os.environ.get(FULL_TRACEBACK) == "1":
        return
    entries = []
    entry = error.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next

    kept = None
    for entry in reversed(entries):
        entry.tb_next = kept
        if not entry.tb_frame.f_code.co_filename.startswith(_OUR_PATHS):
            kept = entry
    error.__traceback__ = kept
