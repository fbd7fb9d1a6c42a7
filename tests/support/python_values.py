"""Python values, and a counter for the calls that it takes to send them."""

from __future__ import annotations

import enum
import sys
from collections.abc import Callable
from types import FrameType

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from tests.support.docs import ROOT

# The calls of the lower layers depend on when the peer arrives.
COUNTED = (str(ROOT / "collectives/_operations"), str(ROOT / "collectives/_data"))


def alone() -> Exchange:
    return Exchange(Ring, RawDDPAdapter(alone=True, device="cpu"))


# ---- cost ----------------------------------------------------------------------------------------


def count_calls(step: Callable[..., object], *arguments: object) -> int:
    """Count the Python calls of a repeated step, including each step of a generator."""
    calls = []

    def on_event(frame: FrameType, event: str, _: object) -> None:
        file = frame.f_code.co_filename
        # Long messages need more exchanges, but their number doesn't grow with the items.
        if event == "call" and file.startswith(COUNTED) and not is_in_byte_exchange(frame):
            calls.append(frame.f_code.co_name)

    step(*arguments)
    sys.setprofile(on_event)
    try:
        step(*arguments)
    finally:
        sys.setprofile(None)
    return len(calls)


def is_in_byte_exchange(frame: FrameType | None) -> bool:
    while frame is not None and not frame.f_code.co_filename.endswith("host_values.py"):
        frame = frame.f_back
    return frame is not None


# ---- what's rejected -----------------------------------------------------------------------------


class Color(enum.IntEnum):
    RED = 1


class Name(str):
    __slots__ = ()
