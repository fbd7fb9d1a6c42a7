"""Lets all ranks compare small values on the CPU and reach the same decision.

A framework's own collectives hang if only some ranks call them. These functions let the ranks
detect that situation first and raise an error. All ranks must make the same calls. None of them
synchronize the device.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Mapping

import torch

from .._operations.host_values import CallKey, gather_integers, gather_json
from .._runtime.context import Context
from .._runtime.process_group import default_group
from .._utils.pickling import pickled_class
from .._utils.reporting import at_rank
from ..errors import CollectivesError, ExchangeError, ExchangeTimeout
from ..exchange import Adapter, Exchange, GroupAdapter
from ..topology import Ring


@pickled_class("context_only_adapter")
class _ContextOnlyAdapter(Adapter):
    """Reuses another adapter's context, but keeps the default behavior for all other hooks."""

    def __init__(self, adapter: Adapter) -> None:
        self._adapter = adapter

    def context(self) -> Context:
        return self._adapter.context()


def control_exchange(exchange: Exchange) -> Exchange:
    """Return an Exchange over the same ranks, for the library's own calls between steps.

    It doesn't compare step numbers or count toward the statistics, and it keeps working after the
    original's ``close()``. It uses the process group's timeout, because a rank may be busy writing
    a checkpoint between steps.
    """
    settings = exchange._endpoint.settings
    adapter = _ContextOnlyAdapter(exchange._adapter)
    return Exchange(settings.topology, adapter, name="rank_local checks", verify=settings.verify)


def world_exchange(device: torch.device) -> Exchange:
    """Return an Exchange over the default process group, using that group's timeout.

    Its name appears in error messages, so that users don't go looking for these calls in their own
    code.
    """
    return Exchange(Ring(), GroupAdapter(default_group, device), name="adapter checks")


def is_equal_across_ranks(exchange: Exchange, operation: str, value: object) -> bool:
    """Return whether all ranks passed the same JSON value. Only a checksum is sent."""
    checksum = zlib.crc32(json.dumps(value).encode())
    (checksums,) = gather_integers(exchange, CallKey(operation), [checksum])
    return set(checksums) == {checksum}


def find_mismatched_items(
    exchange: Exchange, operation: str, items: Mapping[str, str]
) -> list[tuple[str, str]]:
    """Return the ``(name, text)`` pairs that some ranks passed but others didn't."""
    pairs = sorted(items.items())
    if is_equal_across_ranks(exchange, operation, pairs):
        return []
    by_rank = [
        set(rank_pairs)
        for rank_pairs in gather_json(exchange, CallKey(operation), pairs, list[tuple[str, str]])
    ]
    return sorted(set.union(*by_rank) - set.intersection(*by_rank))


def run_on_all_ranks[T](
    exchange: Exchange, operation: str, function: Callable[[], T], kind: type[CollectivesError]
) -> T:
    """Call ``function`` and wait for the other ranks. If it fails on any rank, they all raise."""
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
                f"{operation} failed {at_rank(exchange)} because rank {rank} raised {problem}"
            )
    return result


def sync_despite_failure(exchange: Exchange, operation: str) -> None:
    """Wait for all ranks, even if some of them got here while handling an exception.

    The other ranks may be blocked in an exchange, which will then fail. Once they've handled that
    error and called this function too, all ranks reconnect.

    Raises:
        ExchangeError: If a rank died or is unreachable, and so will never arrive.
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
            f"{failure.summary}.\nCannot run {operation} without that rank {at_rank(exchange)}."
            " Restart from the last checkpoint."
        )
    communicator.release(f"called {operation} after a failure")
    gather_integers(exchange, CallKey(operation))
