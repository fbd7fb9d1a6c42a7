"""Reads and validates the ``COLLECTIVES_*`` environment variables."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from ..errors import ArgumentError


def stall_seconds() -> float:
    """Return after how many seconds a wait is looked into: ``COLLECTIVES_STALL``, or 1."""
    text = os.environ.get("COLLECTIVES_STALL") or "1"
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1
    if not 0 < seconds < float("inf"):
        raise _wrong_setting("COLLECTIVES_STALL", "a number of seconds above 0, such as 0.5")
    return seconds


def interrupting_signals() -> frozenset[int]:
    """Return the signals that end a wait: ``COLLECTIVES_SIGNALS``, or SIGINT and SIGTERM."""
    text = os.environ.get("COLLECTIVES_SIGNALS") or "SIGINT SIGTERM"
    if text.strip().lower() == "off":
        return frozenset()
    known = {n: s for n, s in signal.Signals.__members__.items() if n not in ("SIGKILL", "SIGSTOP")}
    names = text.replace(",", " ").split()
    if not names or any(name not in known for name in names):
        expected = 'names of signals, such as "SIGINT SIGTERM", or "off" for none'
        raise _wrong_setting("COLLECTIVES_SIGNALS", expected)
    return frozenset(known[name] for name in names)


def same_host_enabled() -> bool:
    """Return whether ranks of one host may exchange past gloo: ``COLLECTIVES_SAME_HOST``, or on."""
    text = os.environ.get("COLLECTIVES_SAME_HOST") or "on"
    if text not in ("on", "off"):
        raise _wrong_setting("COLLECTIVES_SAME_HOST", '"on" or "off"')
    return text == "on"


def flight_record_folder() -> str:
    """Return what ``COLLECTIVES_FLIGHT_RECORD`` says: a folder, "off", or "" if it is not set.

    A single word that is no folder yet ("of", "false") is taken for a misspelt "off".
    """
    text = os.environ.get("COLLECTIVES_FLIGHT_RECORD", "")
    if text.lower() in ("", "off"):
        return text.lower()
    expected = '"off", or a folder that can be written to'
    try:
        folder = Path(text).expanduser().absolute()
        existing = next(place for place in (folder, *folder.parents) if place.exists())
    except (RuntimeError, OSError, ValueError) as error:  # no such user; a name that cannot be
        raise _wrong_setting("COLLECTIVES_FLIGHT_RECORD", expected) from error
    if existing != folder and Path(text).name == text:
        expected += f" (./{text} for a new one here)"
    elif existing.is_dir() and os.access(existing, os.W_OK | os.X_OK):
        return str(folder)
    raise _wrong_setting("COLLECTIVES_FLIGHT_RECORD", expected)


def check_settings() -> None:
    """Raise an ArgumentError if one of the variables says nothing sensible."""
    for read in (stall_seconds, interrupting_signals, same_host_enabled, flight_record_folder):
        read()


def _wrong_setting(name: str, expected: str) -> ArgumentError:
    value = os.environ.get(name)
    return ArgumentError(f"{name}: expected {expected}, got {value!r}; correct it or leave it out")


def check_timeout(seconds: object) -> float:
    """Return a number of seconds; raise an ArgumentError if it is none."""
    valid = isinstance(seconds, int | float) and not isinstance(seconds, bool)
    if not valid or not 0 < float(seconds) <= 1e8:  # type: ignore[arg-type]
        raise ArgumentError(
            f"timeout must be a positive, finite number of seconds, at most 1e8, got {seconds!r}"
        )
    return float(seconds)  # type: ignore[arg-type]
