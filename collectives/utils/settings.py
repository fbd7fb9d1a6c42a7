"""Reads and validates the ``COLLECTIVES_*`` environment variables."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from ..errors import ArgumentError


def stall_seconds() -> float:
    """Return the seconds after which a wait counts as a stall (``COLLECTIVES_STALL``)."""
    text = os.environ.get("COLLECTIVES_STALL") or "1"
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1
    if not 0 < seconds < float("inf"):
        raise _invalid_setting("COLLECTIVES_STALL", "a number of seconds above 0, such as 0.5")
    return seconds


def interrupting_signals() -> frozenset[int]:
    """Return the signals that interrupt a wait (``COLLECTIVES_SIGNALS``)."""
    text = os.environ.get("COLLECTIVES_SIGNALS") or "SIGINT SIGTERM"
    if text.strip().lower() == "off":
        return frozenset()
    known = {n: s for n, s in signal.Signals.__members__.items() if n not in ("SIGKILL", "SIGSTOP")}
    names = text.replace(",", " ").split()
    if not names or any(name not in known for name in names):
        expected = 'names of signals, such as "SIGINT SIGTERM", or "off" for none'
        raise _invalid_setting("COLLECTIVES_SIGNALS", expected)
    return frozenset(known[name] for name in names)


def same_host_enabled() -> bool:
    """Return whether ranks on one host may bypass gloo (``COLLECTIVES_SAME_HOST``)."""
    text = os.environ.get("COLLECTIVES_SAME_HOST") or "on"
    if text not in ("on", "off"):
        raise _invalid_setting("COLLECTIVES_SAME_HOST", '"on" or "off"')
    return text == "on"


def flight_record_folder() -> str:
    """Return ``COLLECTIVES_FLIGHT_RECORD`` as an absolute path, "off", or "" if it is unset.

    A bare word that is not an existing directory, such as "false", is rejected as a likely typo.
    """
    text = os.environ.get("COLLECTIVES_FLIGHT_RECORD", "")
    if text.lower() in ("", "off"):
        return text.lower()
    expected = '"off", or a folder that can be written to'
    try:
        folder = Path(text).expanduser().absolute()
        existing = next(path for path in (folder, *folder.parents) if path.exists())
    except (RuntimeError, OSError, ValueError) as error:  # unknown user or invalid path
        raise _invalid_setting("COLLECTIVES_FLIGHT_RECORD", expected) from error
    if existing != folder and Path(text).name == text:
        expected += f" (./{text} to create it in the working directory)"
    elif existing.is_dir() and os.access(existing, os.W_OK | os.X_OK):
        return str(folder)
    raise _invalid_setting("COLLECTIVES_FLIGHT_RECORD", expected)


def check_settings() -> None:
    """Raise an ArgumentError if any of the environment variables is invalid."""
    for read in (stall_seconds, interrupting_signals, same_host_enabled, flight_record_folder):
        read()


def _invalid_setting(name: str, expected: str) -> ArgumentError:
    value = os.environ.get(name)
    return ArgumentError(f"{name}: expected {expected}, got {value!r}; correct or unset it")


def check_timeout(seconds: object) -> float:
    """Validate a timeout in seconds, and return it as a float."""
    valid = isinstance(seconds, int | float) and not isinstance(seconds, bool)
    if not valid or not 0 < float(seconds) <= 1e8:  # type: ignore[arg-type]
        raise ArgumentError(
            f"timeout must be a positive, finite number of seconds, at most 1e8, got {seconds!r}"
        )
    return float(seconds)  # type: ignore[arg-type]
