"""Lets the ranks of a training loop find each other, and compare their progress between steps."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from torch import distributed as dist

from .._protocol.records import add_to_counter
from .._runtime.bind import GroupAdapter, default_group
from .._utils.reporting import rank_error
from .._utils.torch_internals import pytree
from ..errors import ArgumentError, CollectivesError, ContextError, MalformedRecord
from ..exchange import Exchange
from ..topology import Ring
from .agreement import counters, gather_integers, max_integers

if TYPE_CHECKING:
    import torch


class Coordinator:
    """Compares a few integers among all ranks of the default process group, between two steps.

    A framework's own collectives hang if only some ranks reach them. With a coordinator, the ranks
    can find that out first, and raise. Its calls run on the host, so they do not synchronize a
    device. All ranks must make the same calls, but creating the object communicates nothing.

    Like the framework's collectives, they have the timeout of the process group. A rank that has
    failed is noticed as in any other exchange.

    Args:
        device: The device of this rank.

    Attributes:
        exchange: The Exchange that carries the calls. Pass it to :meth:`Tracker.track` with
            ``counted=False``, so that ranks that wait in it learn of an exception on this one.

    Example:
        >>> coordinator = Coordinator(torch.device("cpu"))
        >>> coordinator.gather_integers("count_batches", 7, 2)  # There is one row per rank.
        [[7, 2]]
    """

    def __init__(self, device: torch.device) -> None:
        self.exchange = Exchange(Ring, GroupAdapter(default_group, device))

    def gather_integers(self, operation: str, *values: int) -> list[list[int]]:
        """Return the values of each rank, in the order of the ranks.

        Args:
            operation: The name of this call in error messages. It must be the same on all ranks.
            values: Integers that are not negative, and equally many on all ranks.

        Raises:
            ExchangeError: Communication failed, or another rank made a different call.
        """
        return gather_integers(self.exchange, operation, *values)

    def max_integers(self, operation: str, *values: int) -> list[int]:
        """Return the maximum of each value over the ranks.

        Unlike in :meth:`gather_integers`, the values may be negative, and the messages do not grow
        with the number of ranks.
        """
        return max_integers(self.exchange, operation, *values)

    def error(
        self,
        operation: str,
        problem: str,
        remedy: str,
        *,
        kind: type[CollectivesError] = ArgumentError,
    ) -> CollectivesError:
        """Return an exception whose message is ``operation: problem (rank r of n); remedy``."""
        return rank_error(self.exchange, operation, problem, remedy, kind=kind)


class RollCall:
    """Counts the ranks that take part in something, without waiting for those that do not.

    A program may create its adapter on only some ranks, and a :class:`Coordinator` would wait for
    the others in vain. So each rank calls :meth:`answer` before a barrier that the framework runs
    anyway, and :meth:`is_complete` after it. After a further barrier, it calls :meth:`withdraw`.

    Args:
        name: What is counted, such as ``"Trainers"``. Roll calls of the same name share one count
            in the store of the default process group.

    Attributes:
        has_answered: Whether this rank has answered and not withdrawn.
    """

    def __init__(self, name: str) -> None:
        self.has_answered = False
        self._name = name

    def answer(self) -> None:
        """Count this rank, unless it has answered already.

        Raises:
            ContextError: If there is no default process group.
            MalformedRecord: If another program has overwritten the count.
        """
        if not self.has_answered:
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
        what = f"the count of {self._name} that rank {group.rank()} read from the store"
        return add_to_counter(counters(group), self._name, increment, what)


def flatten_loaders(loaders: object) -> list[object]:
    """Return the data loaders in nested containers, including those registered as pytrees.

    Example:
        >>> flatten_loaders({"images": range(4), "texts": [range(2), range(3)]})
        [range(0, 4), range(0, 2), range(0, 3)]
    """
    leaves: list[object] = pytree.tree_leaves(loaders)
    return leaves
