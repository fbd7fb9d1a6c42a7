"""Reads and validates the ``COLLECTIVES_*`` environment variables."""

from __future__ import annotations

import os
from datetime import timedelta

from .._utils.tracebacks import FULL_TRACEBACK
from ..errors import ArgumentError

MAX_TIMEOUT = 1e8  # In seconds.


def stall_seconds() -> float:
    """Return how many seconds a wait must last to count as a stall (``COLLECTIVES_STALL``)."""
    text = os.environ.get("COLLECTIVES_STALL") or "1"
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1
    if not 0 < seconds < float("inf"):
        raise _invalid_setting("COLLECTIVES_STALL", "a number of seconds above 0, such as 0.5")
    return seconds


def probe_delay_seconds() -> float:
    """Return how many seconds a rank waits before sending any kind of probe to its peer.

    Probing too early can lose data. If a peer exits with ``os._exit``, its operating system may
    still be sending the peer's last message. A probe arriving on the closed socket would make it
    discard the rest of that message.
    """
    return 5 * stall_seconds()


def intra_node_enabled() -> bool:
    """Return whether ranks on the same node may bypass gloo (``COLLECTIVES_SAME_NODE``)."""
    return _read_switch("COLLECTIVES_SAME_NODE", default="1")


def splits_heads() -> bool:
    """Return whether attention may split the heads by default (``COLLECTIVES_SPLIT_HEADS``)."""
    return _read_switch("COLLECTIVES_SPLIT_HEADS", default="1")


def check_settings() -> None:
    """Raise an ArgumentError if any of the environment variables is invalid."""
    stall_seconds()
    intra_node_enabled()
    splits_heads()
    _read_switch(FULL_TRACEBACK, default="0")


def _read_switch(name: str, *, default: str) -> bool:
    text = os.environ.get(name) or default
    if text not in ("1", "0"):
        raise _invalid_setting(name, "1 or 0")
    return text == "1"


def _invalid_setting(name: str, expected: str) -> ArgumentError:
    value = os.environ.get(name)
    return ArgumentError(
        f"{name}: expected {expected}, got {value!r}. Fix the variable or unset it."
    )


def check_timeout(timeout: object) -> float:
    """Validate a timeout (a ``timedelta`` or a number of seconds) and convert it to seconds."""
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    if isinstance(seconds, int | float) and seconds is not True and 0 < seconds <= MAX_TIMEOUT:
        return float(seconds)
    raise ArgumentError(
        f"timeout must be a positive timedelta or number of seconds, at most 1e8 s, got {timeout!r}"
    )
