"""Lets all ranks compare small values on the host, and reach the same verdict.

A framework's own collectives hang if only some ranks reach them. With these calls, the ranks can
find that out first, and raise. All ranks must make the same calls. None synchronizes a device.
"""

from __future__ import annotations

import json
import zlib
from typing import TYPE_CHECKING, TypeVar

from .._network.rendezvous import group_store
from .._operations.host_values import CallKey, gather_integers, gather_json
from .._runtime.process_group import default_group
from .._utils.reporting import at_rank
from ..errors import ExchangeError, ExchangeTimeout
from ..exchange import Adapter, Exchange, GroupAdapter
from ..topology import Ring

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    import torch
    from torch.distributed import ProcessGroup, Store  # type: ignore[attr-defined]

    from .._runtime.context import Context
    from ..errors import CollectivesError

T = TypeVar("T")


class _ContextOnlyAdapter(Adapter):
    """Has the context of another adapter, and the defaults of all other hooks."""

    def __init__(self, adapter: Adapter) -> None:
        self._adapter = adapter

    def context(self) -> Context:
        return self._adapter.context()


def control_exchange(exchange: Exchange) -> Exchange:
    """Return an Exchange over the same ranks, for the library's own calls between steps.

    It compares no step numbers, adds nothing to the statistics, and outlives ``close()``. Between
    steps, a rank may write a checkpoint, so it has the timeout of the process group.
    """
    settings = exchange._endpoint.settings
    adapter = _ContextOnlyAdapter(exchange._adapter)
    return Exchange(settings.topology, adapter, name="checks of rank_local", verify=settings.verify)


def world_exchange(device: torch.device) -> Exchange:
    """Return an Exchange over the default process group, with the timeout of that group.

    Messages show its name, so that users do not look for its calls in their own code.
    """
    return Exchange(Ring, GroupAdapter(default_group, device), name="checks of the adapter")


def is_equal_across_ranks(exchange: Exchange, operation: str, value: object) -> bool:
    """Return whether all ranks pass the same JSON value. Only a checksum travels."""
    checksum = zlib.crc32(json.dumps(value).encode())
    return all(
        other == [checksum] for other in gather_integers(exchange, CallKey(operation), [checksum])
    )


def find_mismatched_items(
    exchange: Exchange, operation: str, items: Mapping[str, str]
) -> list[tuple[str, str]]:
    """Return the pairs of a name and a text that some ranks pass and others do not."""
    pairs = sorted(items.items())
    if is_equal_across_ranks(exchange, operation, pairs):
        return []
    by_rank = [
        set(rank_pairs)
        for rank_pairs in gather_json(exchange, CallKey(operation), pairs, list[tuple[str, str]])
    ]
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
        gather_json(exchange, CallKey(operation), printable, str | None)
        raise
    for rank, problem in enumerate(gather_json(exchange, CallKey(operation), None, str | None)):
        if problem is not None:
            raise kind(
                f"rank {rank} raised {problem}\nSo {operation} fails too {at_rank(exchange)}."
            )
    return result


def sync_despite_failure(exchange: Exchange, operation: str) -> None:
    """Wait for all ranks, even if an exception has brought some of them here.

    The others may be waiting in an exchange, which then fails. Once they have handled that error
    and come here too, all ranks connect anew.

    Raises:
        ExchangeError: A rank has died or cannot be reached, so it will not come.
    """
    communicator = exchange._endpoint.communicator
    if communicator.connection.failure is None:
        try:
            gather_integers(exchange, CallKey(operation))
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
    gather_integers(exchange, CallKey(operation))


def counter_store(group: ProcessGroup) -> Store:
    """Return a store in which ranks can count each other without waiting for missing ranks."""
    return group_store(group, "counters")
