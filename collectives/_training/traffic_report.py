"""Measures a training loop's traffic, and summarizes it for all ranks in a table."""

from __future__ import annotations

import time
import weakref
from collections import defaultdict
from collections.abc import Mapping
from statistics import fmean
from typing import NamedTuple

from .._engine.statistics import Statistics
from .._utils.reporting import align
from ..exchange import Exchange

# A rank only counts as delayed if it's idle for more than this fraction of the time.
_MIN_IDLE_SHARE = 0.02
# To count as the straggler, a rank must cause at least this many times as much waiting as any other
# rank.
_MIN_LEAD = 2
_COLUMNS = ("operation", "calls", "bytes", "waiting", "waited for")
_FOOTNOTES = (
    "Calls and bytes (sent and received) include the backward pass. Waiting is a percentage of",
    "training time, measured on the host. DDP's and FSDP's own traffic is not counted.",
)


class Usage(NamedTuple):
    """One rank's statistics for one operation.

    Args:
        calls: The number of exchanges.
        nbytes: The number of bytes sent and received.
        waited: Time the host spent blocked, in seconds.
        idle: The portion of ``waited`` spent waiting for peers to arrive rather than transferring
            data.
        elapsed: The total time measured, in seconds.
        peer: The global rank that this rank spent the most time waiting for, if any.
    """

    calls: int
    nbytes: int
    waited: float
    idle: float
    elapsed: float
    peer: int | None

    @property
    def wait_share(self) -> float:
        """The fraction of the measured time that the host spent blocked."""
        if self.elapsed <= 0:
            return 0.0
        return self.waited / self.elapsed


# Global rank -> operation -> usage.
type UsageByRank = Mapping[int, Mapping[str, Usage]]
# Maps (rank, operation) to the rank that ultimately caused that wait.
type _ChainEnds = dict[tuple[int, str], int | None]


class Meter:
    """Accumulates elapsed time and the traffic of a set of Exchange objects, except while paused.

    To avoid adding any cost per exchange, we measure traffic by subtracting an Exchange's counters
    at the start of a period from their values at the end. For example, if a counter is 10 at
    :meth:`resume`, the total becomes -10. If it's 25 at :meth:`pause`, the total becomes 15.
    """

    def __init__(self) -> None:
        self._totals: defaultdict[str, Statistics] = defaultdict(Statistics)
        self._sources: dict[weakref.ref[Exchange], Mapping[str, Statistics]] = {}
        self._seconds = 0.0
        self._running_since: float | None = time.monotonic()

    def add(self, exchange: Exchange) -> None:
        """Start counting ``exchange``'s traffic, without keeping it alive."""
        reference = weakref.ref(exchange)
        if reference in self._sources:
            return
        self._sources[reference] = exchange._endpoint.statistics
        if self._running_since is not None:
            _merge(self._totals, exchange._endpoint.statistics, sign=-1)

    def drop_freed(self) -> None:
        """Stop tracking Exchange objects that have been freed, but keep their totals."""
        for reference in list(self._sources):
            if reference() is None:
                source = self._sources.pop(reference)
                if self._running_since is not None:
                    _merge(self._totals, source)

    def pause(self) -> None:
        """Stop counting. Does nothing if the meter is already paused."""
        if self._running_since is None:
            return
        self._totals = self._read_totals()
        self._seconds = self.seconds()
        self._running_since = None

    def resume(self) -> None:
        """Resume counting. Does nothing if the meter is already running."""
        if self._running_since is not None:
            return
        for source in self._sources.values():
            _merge(self._totals, source, sign=-1)
        self._running_since = time.monotonic()

    def seconds(self) -> float:
        """Return how long the meter has been running, excluding pauses."""
        if self._running_since is None:
            return self._seconds
        return self._seconds + time.monotonic() - self._running_since

    def usage(self) -> dict[str, Usage]:
        """Return the usage for each operation that was called while the meter was running."""
        seconds = self.seconds()
        return {
            operation: _summarize(statistics, seconds)
            for operation, statistics in self._read_totals().items()
            if statistics.exchanges > 0
        }

    def _read_totals(self) -> defaultdict[str, Statistics]:
        totals: defaultdict[str, Statistics] = defaultdict(Statistics)
        _merge(totals, self._totals)
        if self._running_since is not None:
            for source in self._sources.values():
                _merge(totals, source)
        return totals


def _merge(
    totals: defaultdict[str, Statistics], source: Mapping[str, Statistics], *, sign: int = 1
) -> None:
    for operation, statistics in list(source.items()):
        totals[operation].merge(statistics, sign=sign)


def _summarize(statistics: Statistics, seconds: float) -> Usage:
    by_peer = statistics.waited_by_peer
    return Usage(
        calls=statistics.exchanges,
        nbytes=statistics.bytes_sent + statistics.bytes_received,
        waited=max(statistics.waited, 0.0),  # Rounding errors can make this slightly negative.
        idle=sum(by_peer.values()),
        elapsed=seconds,
        peer=max(by_peer, key=by_peer.__getitem__, default=None),
    )


# ---- finding the straggler -----------------------------------------------------------------------


def find_straggler(ranks: UsageByRank, operation: str) -> int | None:
    """Return the rank that caused the most waiting in ``operation``, if one clearly stands out.

    The peer that a rank is waiting for may only be late because it was waiting for someone else. In
    this ring, rank 2 is slow, but ranks 0 and 4 never exchange with it::

        0 --waits for--> 1 --waits for--> 2 <--waits for-- 3 <--waits for-- 4

    So we follow each chain of waits, and attribute the wait time to the rank at the end.

    Args:
        ranks: Each global rank's usage for each operation.
        operation: The name of the operation.
    """
    caused: defaultdict[int, float] = defaultdict(float)
    ends: _ChainEnds = {}
    for rank, usages in ranks.items():
        usage = usages.get(operation)
        if usage is None:
            continue
        is_delayed = usage.idle > _MIN_IDLE_SHARE * usage.elapsed
        if not is_delayed:
            continue
        cause = _follow_waits(ranks, rank, operation, ends)
        if cause is not None:
            caused[cause] += usage.idle
    if not caused:
        return None
    straggler = max(caused, key=caused.__getitem__)
    longest = caused.pop(straggler)
    runner_up = max(caused.values(), default=0.0)
    if longest < _MIN_LEAD * runner_up:
        return None
    return straggler


def _follow_waits(ranks: UsageByRank, rank: int, operation: str, ends: _ChainEnds) -> int | None:
    """Return the rank at the end of the chain of waits that starts with ``rank``.

    The result is ``None`` if the chain is a cycle, which happens when ranks take turns being late,
    or if it leads to a rank that we don't have statistics for.

    In a ring, a chain can run through all ranks. We record its end in ``ends`` for every wait along
    the way, so that no wait is followed twice.
    """
    chain = []
    while (rank, operation) not in ends:
        chain.append((rank, operation))
        ends[rank, operation] = None  # If the chain is a cycle, it stops at this entry.
        peer = ranks[rank][operation].peer
        if peer is None or peer not in ranks:
            break
        delayed_in = _find_delay(ranks, rank, peer, operation)
        if delayed_in is None:
            ends[rank, operation] = peer
            break
        rank = peer
        operation = delayed_in
    end = ends[rank, operation]
    ends.update(dict.fromkeys(chain, end))
    return end


def _find_delay(ranks: UsageByRank, rank: int, peer: int, operation: str) -> str | None:
    """Return the operation in which ``peer`` was held up while ``rank`` was waiting for it.

    The result is ``None`` if ``peer`` was mostly late because it was slow itself.
    """
    rank_usages = ranks[rank]
    delays = {}
    for name, usage in ranks[peer].items():
        if name == operation:
            delays[name] = usage.idle
        elif usage.peer != rank:
            # If both ranks waited in this other operation, only the peer's extra wait time could
            # have made it late.
            rank_idle = rank_usages[name].idle if name in rank_usages else 0.0
            delays[name] = max(usage.idle - rank_idle, 0.0)
    total_delay = sum(delays.values())
    waited_for_peer = rank_usages[operation].idle
    if total_delay < waited_for_peer / 2:
        return None  # The delay was mostly the peer's own slowness.
    return max(delays, key=delays.__getitem__, default=None)


# ---- formatting the table ------------------------------------------------------------------------


def report(meter: Meter, world: Exchange | None) -> str:
    """Return the table for all ranks in ``world``, or just for this rank if it's ``None``."""
    local = meter.usage()
    if world is None:
        # Don't blame any peer, since a single rank can't tell whether its peers were slow or were
        # themselves waiting.
        unattributed = {operation: usage._replace(peer=None) for operation, usage in local.items()}
        return format_table({0: unattributed}, title="Exchanges on this rank")
    rows = {operation: list(usage) for operation, usage in local.items()}
    gathered = world.all_gather([rows])
    ranks: dict[int, dict[str, Usage]] = {}
    for rank, rows_of_rank in zip(
        world._endpoint.communicator.connection.global_ranks, gathered, strict=True
    ):
        ranks[rank] = {operation: Usage._make(row) for operation, row in rows_of_rank.items()}
    return format_table(ranks, title="Exchanges, averaged over the ranks that call each operation")


def format_table(ranks: UsageByRank, *, title: str) -> str:
    """Return a table with the longest waits first, or an empty string if nothing was called."""
    by_operation: defaultdict[str, list[Usage]] = defaultdict(list)
    for usages in ranks.values():
        for operation, usage in usages.items():
            by_operation[operation].append(usage)
    if not by_operation:
        return ""
    shares = {
        operation: fmean(usage.wait_share for usage in callers)
        for operation, callers in by_operation.items()
    }

    rows = [_COLUMNS]
    longest_first = sorted(shares, key=shares.__getitem__, reverse=True)
    for operation in longest_first:
        callers = by_operation[operation]
        calls = fmean(usage.calls for usage in callers)
        nbytes = fmean(usage.nbytes for usage in callers)
        straggler = find_straggler(ranks, operation)
        row = (
            operation,
            f"{calls:,.0f}",
            _format_bytes(nbytes),
            f"{shares[operation]:.1%}",
            "-" if straggler is None else f"rank {straggler}",
        )
        rows.append(row)
    lines = align(rows, sides="<>>>>", gap="   ")
    return "\n".join([f"{title}:", "", *lines, "", *_FOOTNOTES])


def _format_bytes(nbytes: float) -> str:
    if nbytes < 1024:
        return f"{nbytes:.0f} B"
    for unit in ("KiB", "MiB", "GiB"):
        nbytes /= 1024
        if nbytes < 1024:
            return f"{nbytes:.1f} {unit}"
    return f"{nbytes / 1024:,.1f} TiB"
