"""Finds out whether every rank has an adapter, without blocking on ranks that don't."""

from __future__ import annotations

from contextlib import suppress

from torch import distributed as dist

from collectives._network.checked_store import group_store
from collectives._runtime.process_group import default_group
from collectives.errors import ContextError, MalformedRecord


class AdapterCounter:
    """Counts the ranks whose Trainer has an adapter, without waiting for the other ranks.

    A program might create its adapter on only some ranks. If those ranks used a collective to
    check, they would wait forever for the others. Instead, each rank calls :meth:`register` before
    a barrier that the framework runs anyway, and :meth:`is_complete` after it. After one more
    barrier, it calls :meth:`unregister`.

    Attributes:
        is_registered: Whether this rank is currently included in the count.
    """

    def __init__(self) -> None:
        self.is_registered = False

    def register(self) -> None:
        """Add this rank to the count. It must not already be registered.

        Raises:
            ContextError: If there is no default process group.
            MalformedRecord: If another program overwrote the counter in the store.
        """
        self.is_registered = True
        self._add(1)

    def is_complete(self) -> bool:
        """Return whether every rank in the default process group has registered."""
        return self.is_registered and self._add(0) >= dist.get_world_size()

    def unregister(self) -> None:
        """Remove this rank from the count if it's registered, so the next count starts at 0."""
        if self.is_registered:
            self.is_registered = False
            # Ignore errors, since losing the store or the process group may be why the run is
            # ending.
            with suppress(dist.DistError, MalformedRecord, ContextError):
                self._add(-1)

    def _add(self, increment: int) -> int:
        group = default_group()
        if group is None:
            raise ContextError("AdapterCounter: expected a default process group, got none")
        return group_store(group, "adapters").increment("Trainers", increment)
