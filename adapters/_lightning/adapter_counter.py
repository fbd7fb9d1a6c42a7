"""Finds out whether every rank has an adapter, without blocking on ranks that don't."""

from __future__ import annotations

from contextlib import suppress

from torch import distributed as dist

from collectives._protocol.records import add_to_counter
from collectives._runtime.process_group import default_group
from collectives._training.coordination import counters
from collectives.errors import ContextError, MalformedRecord


class RollCall:
    """Counts the ranks whose Trainers have an adapter, without waiting for the other ranks.

    A program may create its adapter on only some ranks, and a comparison would wait for the
    others in vain. So each rank calls :meth:`answer` before a barrier that the framework runs
    anyway, and :meth:`is_complete` after it. After a further barrier, it calls :meth:`withdraw`.

    Attributes:
        has_answered: Whether this rank has answered and not withdrawn.
    """

    def __init__(self) -> None:
        self.has_answered = False

    def answer(self) -> None:
        """Count this rank, which must not have answered already.

        Raises:
            ContextError: If there is no default process group.
            MalformedRecord: If another program has overwritten the count.
        """
        self.has_answered = True
        self._add(1)

    def is_complete(self) -> bool:
        """Return whether all ranks of the default process group have answered."""
        return self.has_answered and self._add(0) >= dist.get_world_size()

    def withdraw(self) -> None:
        """Take this rank's answer back, if it has given one, so that the next count starts at 0."""
        if self.has_answered:
            self.has_answered = False
            # The run may be ending because the store or the group is gone.
            with suppress(dist.DistError, MalformedRecord, ContextError):
                self._add(-1)

    def _add(self, increment: int) -> int:
        group = default_group()
        if group is None:
            raise ContextError("RollCall: expected a default process group, got none")
        what = f"the count of Trainers that rank {group.rank()} read from the store"
        return add_to_counter(counters(group), "Trainers", increment, what)
