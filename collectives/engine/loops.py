"""Tells whether a rank is still in an ``even_steps`` loop, or has broken out of it.

Python does not notify an iterator of a ``break``, and neither of the two available signs is
reliable by itself. An abandoned iterator is finalized only when its last reference goes away, which
may differ between ranks. The call stack shows whether a ``for`` statement is running, but the same
statement may run again with another iterator. A loop therefore counts as running, or as left, only
if both signs agree. Otherwise its state is unknown, and matches any state of a peer.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import NamedTuple

from ..utils.compiler import disable_compile

MAX_LOOPS = 4  # Only the latest loops are tracked, because abandoned ones would accumulate.


class Loop:
    """One pass over the batches of ``even_steps``.

    Attributes:
        iteration: The index of the latest batch.
        finalized: Whether the iterator can no longer yield a batch.
    """

    def __init__(self) -> None:
        self.iteration = -1
        self.finalized = False
        # The code and the bytecode offsets of the `for` statements that asked for the latest batch.
        # Their frames would keep all of their variables alive.
        self._statements: list[tuple[CodeType, range]] = []
        self._on_stack = False

    @disable_compile
    def advance(self) -> None:
        """Start the next iteration. The iterator must call this before it yields."""
        self.iteration += 1
        self._statements, self._on_stack = [], True
        for frame in _call_stack():
            if offsets := _fetching_statement(frame.f_code, frame.f_lasti):
                self._statements.append((frame.f_code, offsets))
                # A generator, such as that of a progress bar, passes the batch on to another loop.
                if not frame.f_code.co_flags & inspect.CO_GENERATOR:
                    break

    def is_running(self) -> bool | None:
        """Return whether the caller is inside the loop, or ``None`` if that is not certain."""
        if not self._statements:  # The batch was fetched with next().
            return None
        # Only a new batch leads back into the loop, so an abandoned one needs no further search.
        self._on_stack = self._on_stack and self._search_stack()
        return None if self._on_stack == self.finalized else self._on_stack

    def _search_stack(self) -> bool:
        for frame in _call_stack():
            running = frame.f_code
            for code, offsets in self._statements:
                if code is running:
                    return frame.f_lasti in offsets
        return False


class LoopStates(NamedTuple):
    """What is certain about the loops of a rank. Bit i stands for the i-th loop."""

    running: int = 0
    left: int = 0

    @staticmethod
    def of(loops: Sequence[Loop]) -> LoopStates:
        """Return the states of ``loops`` at the position of the caller."""
        running = left = 0
        for bit, loop in enumerate(loops):
            state = loop.is_running()
            running |= (state is True) << bit
            left |= (state is False) << bit
        return LoopStates(running, left)


NO_LOOPS = LoopStates()


def _call_stack() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


@lru_cache(maxsize=1024)
def _fetching_statement(code: CodeType, offset: int) -> range | None:
    """Return the offsets of the ``for`` statement that fetches an item at ``offset``, if any."""
    # A frame may point at the prefix of an instruction, or at the inline cache that follows it.
    start = 0
    for instruction, following in pairwise(dis.get_instructions(code)):
        if instruction.opname == "EXTENDED_ARG":
            continue
        if offset < following.offset:
            return range(start, instruction.argval) if instruction.opname == "FOR_ITER" else None
        start = following.offset
    return None
