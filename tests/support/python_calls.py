"""Counts the library's Python calls, for tests that a cost doesn't grow with the input."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from types import FrameType

from tests.support import docs

LIBRARY = (str(docs.ROOT / "adapters"), str(docs.ROOT / "collectives"))
# The calls of a transport depend on when the peer arrives.
TRANSPORTS = str(docs.ROOT / "collectives/_network/transports")
WARM_UP_STEPS = 12  # Some safeguards run only in the first steps.


class Counter:
    """Counts the calls of the library's named functions, which no version of Python inlines."""

    def __init__(self) -> None:
        self.calls = 0

    def start(self) -> None:
        gc.disable()  # A collection would run the finalizers of earlier steps.
        sys.setprofile(self._on_event)

    def stop(self) -> None:
        sys.setprofile(None)
        gc.enable()

    def _on_event(self, frame: FrameType, event: str, _: object) -> None:
        file = frame.f_code.co_filename
        is_counted = file.startswith(LIBRARY) and not file.startswith(TRANSPORTS)
        if event == "call" and is_counted and not frame.f_code.co_name.startswith("<"):
            self.calls += 1


def count(step: Callable[[], object]) -> int:
    for _ in range(WARM_UP_STEPS):
        step()
    counter = Counter()
    counter.start()
    step()
    counter.stop()
    return counter.calls
