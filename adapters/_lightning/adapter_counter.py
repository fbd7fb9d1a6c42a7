"""Finds out whether every rank has an adapter, without blocking on ranks that don't."""

from __future__ import annotations

from contextlib import suppress

from torch import distributed as dist

from collectives._protocol.records import add_to_counter
from collectives._runtime.process_group import default_group
from collectives._training.coordination import counter_store
from collectives.errors import ContextError, MalformedRecord


class AdapterCounter:
    """Counts the ranks whose Trainers have an adapter, without waiting for the other ranks.

    A program may create its adapter on only some ranks, and a comparison would wait for the
    others forever. So each rank calls :meth:`register` before a barrier that the framework runs
    anyway, and :meth:`is_complete` after it. After a further barrier, it calls :meth:`unregister`.

    Attributes:
        is_registered: Whether this rank is currently counted.
    """

    def __init__(self) -> None:
        self.is_registered = False

    def register(self) -> None:
        """Count this rank, which must not be registered already.

        Raises:
            ContextError: If there is no default process group.
            MalformedRecord: If another program has overwritten the count.
        """
        self.is_registered = True
        self._add(1)

    def is_complete(self) -> bool:
        """Return whether all ranks of the default process group have registered."""
        return self.is_registered and self._add(0) >= dist.get_world_size()

    def unregister(self) -> None:
        """Remove this rank, if it's registered, so that the next count starts at 0."""
        if self.is_registered:
            self.is_registered = False
            # The run may be ending because the store or the group is gone.
            with suppress(dist.DistError, MalformedRecord, ContextError):
                self._add(-1)

    def _add(self, increment: int) -> int:
        group = default_group()
        if group is None:
            raise ContextError("AdapterCounter: expected a default process group, got none")
        what = f"the count of Trainers that rank {group.rank()} read from the store"
        return add_to_counter(counter_store(group), "Trainers", increment, what)
