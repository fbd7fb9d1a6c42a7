"""The startup handshake, in which all ranks verify that they agree on the job's configuration.

1. Rank 0, the leader, publishes its peer info. Its nonce is the ID of the run.
2. Every other rank, a follower, adds its own peer info to the queue of that run.
3. The leader reads each entry once and compares the settings. When all ranks have joined, it writes
   a result for each follower.

A rank that fails publishes its error, which the others then raise. While a follower waits, it polls
a single counter of updates, so its traffic does not depend on the number of ranks.

A store can outlive its processes, as it does across torchrun restarts, so any key may be stale. A
follower therefore joins the run of every leader that it sees, and accepts only a result that is
addressed to its own nonce. Clocks of different hosts are never compared.
"""

from __future__ import annotations

import json
import os
import secrets
import socket
import time
from collections import defaultdict
from contextlib import suppress
from functools import partial
from pathlib import Path
from threading import Event
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]  # not in __all__

from .. import errors
from ..errors import CollectivesError, ContextError, ExchangeTimeout, PeerLost
from ..runtime.launch import job_id
from ..transport.same_host import host_identity
from ..utils.reporting import RankAndSize, at_rank
from ..utils.torch_internals import process_groups
from .description import digest, format_ranks
from .store import default_store_health

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from torch.distributed import ProcessGroup

PROTOCOL = 6  # The version of the messages between ranks and of the store keys.

_IMPORT_TIME = time.monotonic()

# All durations are in seconds.
_POLL_INTERVAL = 0.05  # The longest interval of the leader, and of followers in a small group.
_MAX_POLL_INTERVAL = 0.75  # This is less than _LINGER, so that every rank polls during that time.
_PROBE_INTERVAL = 0.5  # The interval between checks for ranks that have exited.
# Rank 0 usually hosts the store, so it stays alive for the others to read the outcome.
_LINGER = 1.0
_MAX_LINGER_AFTER_SUCCESS = 5.0
_REQUESTS_TO_FAIL = 4  # The requests to the store in Rendezvous.fail that wait for a reply.

# The settings that all ranks must agree on, each with the remedy for a mismatch.
_SETTINGS = {
    "protocol": "install the same version of torch-collectives on all ranks",
    "job": "two jobs use the same address, so give each its own MASTER_PORT",
    "size": "start all ranks with the same WORLD_SIZE",
    "torch": "install the same version of torch on all ranks",
    "device": "use the same device type on all ranks",
    "topology": "create the Exchange with the same topology on all ranks",
    "verify": "create the Exchange with the same verify= on all ranks",
}


class RendezvousResult(NamedTuple):
    """The outcome of a rendezvous.

    Args:
        run: A random ID that is the same on all ranks, used as the prefix of later store keys.
        local_ranks: The ranks that share this rank's host identity, in ascending order. If the
            identity is empty, this is the only one.
    """

    run: str
    local_ranks: tuple[int, ...]


class _PeerInfo(NamedTuple):
    """The record with which a rank joins."""

    rank: int
    nonce: str
    process: str
    host: str
    settings: Mapping[str, str]


class _Failure(NamedTuple):
    """The record of an error."""

    error_type: str
    message: str
    group_name: str
    boot_id: str
    written: float  # A time.monotonic() value, which is comparable only if the boot IDs are equal.


class _FailureSlot:
    """The key through which the ranks of a job share the error of one attempt at a rendezvous.

    Each rank counts its failed attempts, and each attempt has its own key. An error therefore fails
    every rank once, and does not affect a retry.
    """

    def __init__(self, store: Store, rank: int, job: str, group_name: str) -> None:
        self._store, self._group_name, self._boot_id = store, group_name, _boot_id()
        # The import time makes the count start from zero after a restart.
        self._attempt_key = f"attempt/{digest((job, group_name, rank, _IMPORT_TIME)):x}"
        self._attempt = store.add(self._attempt_key, 0)
        self._key = f"failure/{job}/{self._attempt}"
        # An error that is already there may have been left by an earlier job or process group.
        failure = self._read()
        self.stale = None if failure is None or self._is_recent(failure) else failure

    def publish(self, error: CollectivesError) -> None:
        """Share ``error``, and count this attempt as failed."""
        failure = _Failure(
            type(error).__name__, str(error), self._group_name, self._boot_id, time.monotonic()
        )
        self._store.set(self._key, json.dumps(failure))
        self._store.set(self._attempt_key, str(self._attempt + 1))

    def check(self) -> None:
        """Raise the error that a rank has published, unless it is stale."""
        failure = self._read()
        if failure is not None and failure != self.stale:
            raise getattr(errors, failure.error_type)(failure.message)

    def _is_recent(self, failure: _Failure) -> bool:
        written_since_import = failure.boot_id == self._boot_id and failure.written > _IMPORT_TIME
        return written_since_import and failure.group_name == self._group_name

    def _read(self) -> _Failure | None:
        fields = _read(self._store, self._key)
        return None if fields is None else _Failure(*fields)


class Rendezvous:
    """One rank's side of a rendezvous.

    Args:
        store: A store shared by all ranks.
        rank: The rank of this process.
        size: The number of ranks.
        settings: Values that must be equal on all ranks, such as the topology.
        group_name: The name of the process group, used to recognize errors of earlier groups.
        has_exited: Returns whether a rank is known to have exited.
    """

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        settings: Mapping[str, str] | None = None,
        group_name: str = "",
        has_exited: Callable[[int], bool] = lambda _: False,
    ) -> None:
        self._store, self._rank, self._size, self._has_exited = store, rank, size, has_exited
        self._group_name = group_name
        world_size = dist.get_world_size() if dist.is_initialized() else size
        self._info = _PeerInfo(
            rank=rank,
            nonce=secrets.token_hex(8),
            process=f"process {os.getpid()} on {socket.gethostname()}",
            host=host_identity(),
            settings={
                "protocol": str(PROTOCOL),
                "job": job_id(os.environ, world_size),
                "size": str(size),
                "torch": torch.__version__.partition("+")[0],
                **(settings or {}),
            },
        )
        self._here = f"{at_rank(RankAndSize(rank, size))} in {self._info.process}"
        self._run = ""  # The ID of the run that this rank has joined.
        self._updates = 0  # The value of the update counter at the last poll.
        self._followers: dict[int, _PeerInfo] = {}  # Only the leader fills this.
        self._failure_slot: _FailureSlot | None = None
        self._canceled = Event()

    def run(self, timeout: float, purpose: str = "startup") -> RendezvousResult:
        """Wait for all ranks and compare their settings.

        An unresponsive store blocks indefinitely, so call this through ``call_with_timeout``.

        Args:
            timeout: The timeout in seconds.
            purpose: What the ranks are needed for, for error messages.

        Raises:
            ContextError: The ranks disagree, or two processes claim the same rank.
            PeerLost: A rank exited or announced that it will not join.
            ExchangeTimeout: A rank did not join in time.
        """
        try:
            result = self._wait(timeout, purpose)
        except CollectivesError as error:
            # Another rank's error is published again, for the ranks that took it to be stale.
            with suppress(RuntimeError):
                self.fail(error)
                if self._rank == 0:
                    self._canceled.wait(_LINGER)
            raise
        if self._rank == 0:
            self._wait_for_readers()
        return result

    def poll(self) -> RendezvousResult | None:
        """Take one step of :meth:`run` without waiting, and return the result if there is one.

        Raises:
            CollectivesError: The ranks disagree, or another rank has failed. Unlike :meth:`run`,
                this does not tell the other ranks.
        """
        failures = self._failures()
        return self._lead(failures) if self._rank == 0 else self._follow(failures)

    def cancel(self) -> None:
        """Stop :meth:`run` from another thread."""
        self._canceled.set()

    def fail(self, error: CollectivesError) -> None:
        """Make the other ranks raise ``error`` instead of waiting for this rank."""
        self._failures().publish(error)
        self._notify()

    # ---- all ranks -------------------------------------------------------------------------------

    def _wait(self, timeout: float, purpose: str) -> RendezvousResult:
        peers = range(1, self._size) if self._rank == 0 else [0]
        start = last_probe = time.monotonic()
        intervals = self._poll_intervals()
        error: CollectivesError | None = None
        while (result := self.poll()) is None:
            # This follows another poll, so that a result or a rank's own error takes precedence.
            if error is not None:
                raise error
            if time.monotonic() >= start + timeout:
                missing = self._name_missing_ranks()
                error = ExchangeTimeout(
                    f"{purpose} needs all ranks, but {missing} did not join within"
                    f" {timeout:g} s {self._here}; make the call on every rank, and check the logs"
                    f" of the missing ones{self._stale_error()}"
                )
            elif self._canceled.wait(next(intervals)):
                raise PeerLost(f"rank {self._rank} was interrupted during {purpose}")
            elif time.monotonic() > last_probe + _PROBE_INTERVAL:
                last_probe = time.monotonic()
                if exited := list(filter(self._has_exited, peers)):
                    error = PeerLost(
                        f"{format_ranks(exited)} exited or destroyed the process group before"
                        f" {purpose} {self._here}; check the logs there{self._stale_error()}"
                    )
        return result

    def _poll_intervals(self) -> Iterator[float]:
        """Back off exponentially, until the followers together poll about 4,000 times a second."""
        longest = _POLL_INTERVAL
        if self._rank != 0:
            longest = min(max(longest, self._size / 4000), _MAX_POLL_INTERVAL)
        interval = longest / 25
        while True:
            yield interval
            interval = min(1.5 * interval, longest)

    def _name_missing_ranks(self) -> str:
        """Name the ranks that the leader waits for, or rank 0 if it has stopped reading."""
        if self._rank == 0:
            return format_ranks(self._missing_followers())
        queued = self._store.add(f"{self._run}/queue", 0)
        time.sleep(5 * _POLL_INTERVAL)  # This lets the leader read the latest entries.
        admitted, missing = _read(self._store, f"{self._run}/progress") or (0, "rank 0")
        return missing if admitted >= queued else "rank 0"

    def _stale_error(self) -> str:
        stale = self._failures().stale
        return f". Last error, possibly from an earlier run: {stale.message}" if stale else ""

    def _failures(self) -> _FailureSlot:
        # The constructor cannot do this, because it must not block on an unresponsive store.
        if self._failure_slot is None:
            job = self._info.settings["job"]
            self._failure_slot = _FailureSlot(self._store, self._rank, job, self._group_name)
        return self._failure_slot

    def _notify(self) -> None:
        """Tell the other ranks that there is a new leader, result or error."""
        self._store.add("updates", 1)

    def _has_updates(self) -> bool:
        previous, self._updates = self._updates, self._store.add("updates", 0)
        return self._updates != previous

    def _read_leader(self) -> _PeerInfo | None:
        """Return the latest leader, and raise if it belongs to another job."""
        leader = self._read_info("leader")
        if leader is not None:
            self._compare(leader, ["job"])
        return leader

    def _read_info(self, key: str) -> _PeerInfo | None:
        fields = _read(self._store, key)
        return None if fields is None else _PeerInfo(*fields)

    def _compare(self, peer: _PeerInfo, names: Iterable[str]) -> None:
        for name in names:
            here, there = self._info.settings.get(name), peer.settings.get(name)
            if here and there and here != there:
                raise ContextError(
                    f"rank {peer.rank} ({peer.process}) and rank {self._rank} disagree: {name} is"
                    f" {there!r} there and {here!r} here {self._here}; {_SETTINGS[name]}"
                )

    # ---- followers -------------------------------------------------------------------------------

    def _follow(self, failures: _FailureSlot) -> RendezvousResult | None:
        if not self._has_updates():
            return None
        if (local_ranks := _read(self._store, f"result/{self._info.nonce}")) is not None:
            with suppress(RuntimeError):  # Rank 0 may shut the store down before the reply is sent.
                self._store.add(f"{self._run}/readers", 1)
            return RendezvousResult(self._run, tuple(local_ranks))
        # The leader is read before the error, so that a failed attempt never joins its retry.
        leader = self._read_leader()
        failures.check()
        if leader is not None and leader.nonce != self._run:
            self._run = leader.nonce
            position = self._store.add(f"{self._run}/queue", 1)
            self._store.set(f"{self._run}/queue/{position}", json.dumps(self._info))
        return None

    # ---- the leader ------------------------------------------------------------------------------

    def _lead(self, failures: _FailureSlot) -> RendezvousResult | None:
        if not self._run:
            self._run = self._info.nonce
            self._store.set("leader", json.dumps(self._info))
            self._notify()
        # The queue is read before the error, so that a rank's retry is not taken for a duplicate.
        arrivals = self._read_queue()
        if self._has_updates():
            failures.check()
            if (leader := self._read_leader()) is not None:
                self._check_unique(self._info, leader)
        for peer in arrivals:
            self._compare(peer, _SETTINGS)
            self._check_unique(self._followers.setdefault(peer.rank, peer), peer)
        if missing := self._missing_followers():
            # A follower that times out reads this instead of the whole queue.
            progress = len(self._followers), format_ranks(missing)
            self._store.set(f"{self._run}/progress", json.dumps(progress))
            return None
        return self._publish_results()

    def _read_queue(self) -> list[_PeerInfo]:
        """Return the entries that have been added since the last poll."""
        arrivals: list[_PeerInfo] = []
        start = len(self._followers) + 1
        while peer := self._read_info(f"{self._run}/queue/{start + len(arrivals)}"):
            arrivals.append(peer)
        return arrivals

    def _missing_followers(self) -> list[int]:
        return [rank for rank in range(1, self._size) if rank not in self._followers]

    def _check_unique(self, first: _PeerInfo, second: _PeerInfo) -> None:
        if first.nonce != second.nonce:
            raise ContextError(
                f"two processes claim rank {first.rank}: {first.process} and {second.process};"
                " give every process its own RANK, and every job its own MASTER_PORT"
            )

    def _publish_results(self) -> RendezvousResult:
        peers = [self._info, *(self._followers[rank] for rank in range(1, self._size))]
        ranks_by_host = defaultdict(list)
        for peer in peers:
            ranks_by_host[peer.host].append(peer.rank)
        local_ranks = [ranks_by_host[peer.host] if peer.host else [peer.rank] for peer in peers]
        keys = [f"result/{peer.nonce}" for peer in peers]
        values = [json.dumps(ranks) for ranks in local_ranks]
        self._store.multi_set(keys, values)  # type: ignore[attr-defined]  # missing from the stubs
        self._notify()
        return RendezvousResult(self._run, tuple(local_ranks[0]))

    def _wait_for_readers(self) -> None:
        deadline = time.monotonic() + _MAX_LINGER_AFTER_SUCCESS
        key = f"{self._run}/readers"
        while self._store.add(key, 0) < self._size - 1 and time.monotonic() < deadline:
            time.sleep(0.005)


def _read(store: Store, key: str) -> Any:
    """Return the JSON value of a key, or ``None`` if it is not set. ``get`` alone would block."""
    return json.loads(store.get(key)) if store.check([key]) else None


def _boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()
    except OSError:
        return socket.gethostname()


def group_store(group: ProcessGroup, stage: str = "start") -> Store:
    """Return the part of the default store that is reserved for one rendezvous of a group.

    Group names can differ between ranks. The prefix is therefore derived from the global ranks
    and, among groups with the same ranks, from the order of creation.
    """
    ranks = dist.get_process_group_ranks(group)
    same_ranks = [g for g in list(process_groups()) if dist.get_process_group_ranks(g) == ranks]
    prefix = f"torch-collectives/{digest(ranks):x}/{same_ranks.index(group)}/{stage}"
    assert dist.group.WORLD is not None
    return PrefixStore(prefix, dist.group.WORLD.get_group_store())


def announce_exit(groups: Iterable[ProcessGroup], reason: str, stage: str = "start") -> None:
    """Tell the other ranks not to wait for this one at a rendezvous, unless the store is silent."""

    def announce(group: ProcessGroup) -> None:
        store = group_store(group, stage)
        health.read(store, "leader")  # This measures the round trip, and extends the patience.
        rendezvous = Rendezvous(store, group.rank(), group.size(), group_name=group.group_name)
        with health.waiting(_REQUESTS_TO_FAIL):
            rendezvous.fail(PeerLost(f"rank {group.rank()} {reason}"))

    for group in groups:
        health = default_store_health()
        health.attempt(partial(announce, group))
