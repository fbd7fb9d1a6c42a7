"""Lets all ranks compare small values on the host, and reach the same verdict.

A framework's own collectives hang if only some ranks reach them. With these calls, the ranks can
find that out first, and raise. All ranks must make the same calls. None synchronizes a device.
"""

from __future__ import annotations

import json
import zlib
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
from torch import distributed as dist

from .._network.rendezvous import group_store
from .._operations.host_values import (
    MAX_MESSAGE_BYTES,
    Subject,
    all_reduce_max,
    gather_bytes,
    gather_sizes,
)
from .._protocol.records import add_to_counter, parse
from .._runtime.process_group import default_group
from .._utils.reporting import at_rank
from ..errors import ContextError, ExchangeError, ExchangeTimeout, MalformedRecord
from ..exchange import Adapter, Exchange, GroupAdapter
from ..topology import Ring
from ..topology._group import whole_group

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    import torch
    from torch.distributed import ProcessGroup, Store  # type: ignore[attr-defined]

    from .._runtime.context import Context
    from ..errors import CollectivesError

T = TypeVar("T")


class _WithoutSteps(Adapter):
    """Has the context of another adapter, and the defaults of all other hooks."""

    def __init__(self, adapter: Adapter) -> None:
        self._adapter = adapter

    def context(self) -> Context:
        return self._adapter.context()


def companion(exchange: Exchange) -> Exchange:
    """Return an Exchange over the same ranks, for the library's own calls between steps.

    It compares no step numbers, adds nothing to the statistics, and outlives ``close()``. Between
    steps, a rank may write a checkpoint, so it has the timeout of the process group.
    """
    settings = exchange._endpoint.settings
    adapter = _WithoutSteps(exchange._adapter)
    return Exchange(settings.topology, adapter, name="checks of the parts", verify=settings.verify)


def world_exchange(device: torch.device) -> Exchange:
    """Return an Exchange over the default process group, with the timeout of that group.

    Messages show its name, so that users do not look for its calls in their own code.
    """
    return Exchange(Ring, GroupAdapter(default_group, device), name="checks of the adapter")


def gather_json(exchange: Exchange, operation: str, value: object, kind: object) -> list[Any]:
    """Return the ``value`` of each rank.

    Args:
        exchange: An Exchange over all ranks.
        operation: The call to name in error messages.
        value: What this rank contributes.
        kind: The type that the value of every rank must have, as in ``records.parse``.
    """
    group = whole_group(exchange.topology, exchange.rank)
    messages = gather_bytes(exchange, group, Subject(operation), json.dumps(value).encode())
    values = []
    for rank, message in enumerate(messages):
        what = f"{operation} {at_rank(exchange)}: the message of rank {rank}"
        values.append(parse(kind, message, what, max_bytes=MAX_MESSAGE_BYTES))
    return values


def gather_integers(exchange: Exchange, operation: str, *values: int) -> list[list[int]]:
    """Return the non-negative integers of each rank, in half the time of :func:`gather_json`."""
    group = whole_group(exchange.topology, exchange.rank)
    return gather_sizes(exchange, group, Subject(operation), values)


def max_integers(exchange: Exchange, operation: str, *values: int) -> list[int]:
    """Return the maximum of each integer over the ranks. The messages do not grow with them."""
    group = whole_group(exchange.topology, exchange.rank)
    own = np.array(values, dtype=np.int64)
    maxima: list[int] = all_reduce_max(exchange, group, Subject(operation), own).tolist()
    return maxima


def is_equal_everywhere(exchange: Exchange, operation: str, value: object) -> bool:
    """Return whether all ranks pass the same JSON value. Only a checksum travels."""
    checksum = zlib.crc32(json.dumps(value).encode())
    return all(other == [checksum] for other in gather_integers(exchange, operation, checksum))


def missing_somewhere(
    exchange: Exchange, operation: str, items: Mapping[str, str]
) -> list[tuple[str, str]]:
    """Return the pairs of a name and a text that some ranks pass and others do not."""
    pairs = sorted(items.items())
    if is_equal_everywhere(exchange, operation, pairs):
        return []
    by_rank = [set(own) for own in gather_json(exchange, operation, pairs, list[tuple[str, str]])]
    return sorted(set.union(*by_rank) - set.intersection(*by_rank))


def run_on_all_ranks(
    exchange: Exchange, operation: str, function: Callable[[], T], kind: type[CollectivesError]
) -> T:
    """Call ``function`` and wait for the other ranks. If it raises on any rank, all raise."""
    try:
        result = function()
    except Exception as error:
        text = f"{type(error).__name__}: {str(error)[:2000]}"
        printable = text.encode(errors="backslashreplace").decode()
        gather_json(exchange, operation, printable, str | None)
        raise
    for rank, problem in enumerate(gather_json(exchange, operation, None, str | None)):
        if problem is not None:
            raise kind(
                f"rank {rank} raised {problem}\nSo {operation} fails too {at_rank(exchange)}."
            )
    return result


def meet_despite_failure(exchange: Exchange, operation: str) -> None:
    """Wait for all ranks, even if an exception has brought some of them here.

    The others may be waiting in an exchange, which then fails. Once they have handled that error
    and come here too, all ranks connect anew.

    Raises:
        ExchangeError: A rank has died or cannot be reached, so it will not come.
    """
    communicator = exchange._endpoint.communicator
    if communicator.connection.failure is None:
        try:
            gather_integers(exchange, operation)
        except ExchangeTimeout:
            raise
        except ExchangeError:
            pass
        else:
            return
    failure = communicator.connection.shared_failure
    if failure is not None and failure.is_rank_lost:
        raise failure.to_error(
            f"{failure.summary}.\nWithout that rank, {operation} is not possible"
            f" {at_rank(exchange)}. Restart from the last checkpoint."
        )
    communicator.release(f"called {operation} after a failure")
    gather_integers(exchange, operation)


def counters(group: ProcessGroup) -> Store:
    """Return a store in which ranks can count each other without waiting for absent ranks."""
    return group_store(group, "counters")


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
