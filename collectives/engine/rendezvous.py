"""The startup handshake, in which all ranks verify that they agree on the job's configuration.

Each rank writes its peer info to the store. Rank 0 compares them and publishes the result.

A store can outlive its processes, as it does across torchrun restarts, so any key may be stale.
Success is therefore tied to nonces: each rank echoes the nonce of rank 0, and the result lists the
nonce of each rank. Clocks of different hosts are never compared.
"""

from __future__ import annotations

import json
import os
import secrets
import socket
import time
from contextlib import suppress
from pathlib import Path
from threading import Event
from typing import TYPE_CHECKING, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]  # not in __all__

from .. import errors
from ..errors import CollectivesError, ContextError, ExchangeTimeout, PeerLost
from ..runtime.launch import find_launch
from ..transport.same_host import host_identity
from ..utils.timeouts import CallTimeoutError, call_with_timeout
from ..utils.torch_internals import process_groups
from .description import digest, format_ranks

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

    from torch.distributed import ProcessGroup

PROTOCOL = 3  # The version of tags, headers and store keys.

_IMPORT_TIME = time.monotonic()
_PROBE_INTERVAL = 0.5  # Seconds between checks for ranks that have exited.

# The settings that all ranks must agree on, each with the remedy for a mismatch.
_SETTINGS = (
    ("protocol", "install the same version of torch-collectives on all ranks"),
    ("job", "two jobs use the same address, so give each its own MASTER_PORT"),
    ("size", "start all ranks with the same WORLD_SIZE"),
    ("torch", "install the same version of torch on all ranks"),
    ("device", "use the same device type on all ranks"),
    ("topology", "create the Exchange with the same topology on all ranks"),
    ("verify", "create the Exchange with the same verify= on all ranks"),
)


class RendezvousResult(NamedTuple):
    """The outcome of a rendezvous, identical on all ranks.

    Args:
        run: A random ID, used as the prefix of later store keys.
        hosts: The host identity of each rank.
    """

    run: str
    hosts: tuple[str, ...]


class _PeerInfo(NamedTuple):
    """The record that a rank writes to the store."""

    nonce: str
    process: str
    host: str
    settings: Mapping[str, str]
    group_name: str
    boot_id: str
    # A time.monotonic() value, which is comparable only if the boot IDs are equal.
    written: float = 0.0
    leader_nonce: str = ""
    error_type: str = ""
    error: str = ""
    attempt: int = 0  # counts from 1, and increases with each consecutive failure of the process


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
        launch = find_launch(os.environ)
        self._info = _PeerInfo(
            nonce=secrets.token_hex(8),
            process=f"process {os.getpid()} on {socket.gethostname()}",
            host=host_identity(),
            settings={
                "protocol": str(PROTOCOL),
                "job": "" if launch is None else launch.job,
                "size": str(size),
                "torch": torch.__version__.partition("+")[0],
                **(settings or {}),
            },
            group_name=group_name,
            boot_id=_boot_id(),
        )
        self._here = f"(rank {rank} of {size}, {self._info.process})"
        self._first_seen: dict[int, _PeerInfo | None] = {}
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
        self._write()
        try:
            return self._poll(timeout, purpose)
        except CollectivesError as error:
            with suppress(RuntimeError):
                self.fail(error)
                if self._rank == 0:
                    self._wait_for_readers(1.0)
            raise

    def cancel(self) -> None:
        """Stop :meth:`run` from another thread."""
        self._canceled.set()

    def fail(self, error: CollectivesError) -> None:
        """Make the other ranks raise ``error`` instead of waiting for this rank."""
        self._info = self._info._replace(error_type=type(error).__name__, error=str(error))
        self._write()

    def _poll(self, timeout: float, purpose: str) -> RendezvousResult:
        step = self._lead if self._rank == 0 else self._follow
        peers = range(1, self._size) if self._rank == 0 else [0]
        start = last_probe = time.monotonic()
        interval, exited = 0.002, list[int]()
        while (result := step()) is None:
            # Checked after step(), so that a rank's own error takes precedence.
            if exited:
                raise PeerLost(
                    f"{format_ranks(exited)} exited or destroyed the process group before {purpose}"
                    f" {self._here}; check the logs there{self._last_error(exited)}"
                )
            if time.monotonic() > start + timeout:
                missing = self._missing_ranks()
                raise ExchangeTimeout(
                    f"{purpose} needs all ranks, but {format_ranks(missing)} did not join within"
                    f" {timeout:g} s {self._here}; make the call on every rank, and check the logs"
                    f" of the missing ones{self._last_error(missing)}"
                )
            if self._canceled.wait(interval):
                raise PeerLost(f"rank {self._rank} was interrupted during {purpose}")
            # Exponential backoff limits the load on the store.
            interval = min(1.5 * interval, max(0.05, self._size / 2000))
            if time.monotonic() > last_probe + _PROBE_INTERVAL:
                last_probe, exited = time.monotonic(), list(filter(self._has_exited, peers))
        return result

    def _lead(self) -> RendezvousResult | None:
        """Poll once as rank 0, and publish the result if all ranks have joined."""
        self._check_unique()
        joined = [self._info]
        for rank in range(1, self._size):
            info = self._read(rank)
            # A process of another job detects its mistake itself and must not fail this job.
            if info is None or self._differs(info, "job"):
                continue
            self._check_error(rank, info)
            if info.leader_nonce == self._info.nonce:
                self._compare(rank, info)
                joined.append(info)
        if len(joined) < self._size:
            return None
        hosts = {info.nonce: info.host for info in joined}
        self._store.set(f"{self._info.nonce}/result", json.dumps(hosts))
        self._wait_for_readers(5.0)
        return RendezvousResult(self._info.nonce, tuple(hosts.values()))

    def _follow(self) -> RendezvousResult | None:
        """Poll once as any other rank."""
        leader, run = self._read(0), self._info.leader_nonce
        if self._store.check([f"{run}/result"]):
            hosts = json.loads(self._store.get(f"{run}/result"))
            if self._info.nonce in hosts:
                self._acknowledge(run)
                return RendezvousResult(run, tuple(hosts.values()))
        self._check_unique()
        if leader is not None:
            if self._differs(leader, "job"):
                self._compare(0, leader)
            self._check_error(0, leader)
            if leader.nonce != run:
                self._info = self._info._replace(leader_nonce=leader.nonce)
                self._write()
        return None

    def _differs(self, info: _PeerInfo, name: str) -> bool:
        local, remote = self._info.settings.get(name), info.settings.get(name)
        return bool(local and remote and local != remote)

    def _compare(self, rank: int, info: _PeerInfo) -> None:
        for name, remedy in _SETTINGS:
            if self._differs(info, name):
                raise ContextError(
                    f"rank {rank} ({info.process}) and rank {self._rank} disagree: {name} is"
                    f" {info.settings[name]!r} there and {self._info.settings[name]!r} here"
                    f" {self._here}; {remedy}"
                )

    def _check_unique(self) -> None:
        """Raise if another process of this job has overwritten this rank's key."""
        info = self._read(self._rank)
        if info is None or self._differs(info, "job"):
            self._write()
        elif info.process == self._info.process and info.error_type == PeerLost.__name__:
            raise PeerLost(info.error)  # Another thread has called announce_exit().
        elif info.nonce != self._info.nonce:
            raise ContextError(
                f"two processes claim rank {self._rank}: {info.process} and this one {self._here};"
                " give every process its own RANK, and every job its own MASTER_PORT"
            )

    def _check_error(self, rank: int, info: _PeerInfo) -> None:
        """Raise the error of another rank, unless it may belong to an earlier rendezvous."""
        if info.attempt < self._info.attempt:
            return  # this rank failed in that attempt too, and is now retrying
        written_since_import = info.boot_id == self._info.boot_id and info.written > _IMPORT_TIME
        current = info != self._first_seen[rank] or (
            written_since_import and info.group_name == self._info.group_name
        )
        if info.error and current and self._store.add(f"{info.nonce}/seen/{self._rank}", 1) == 1:
            self._acknowledge(info.nonce)
            raise getattr(errors, info.error_type)(info.error)

    def _last_error(self, ranks: Collection[int]) -> str:
        messages = [info.error for info in map(self._read, ranks) if info and info.error]
        return f". Last error, possibly from an earlier run: {messages[0]}" if messages else ""

    def _missing_ranks(self) -> list[int]:
        leader = self._read(0)
        if leader is None or self._store.check([f"{leader.nonce}/result"]):
            return [0]
        infos = {rank: self._read(rank) for rank in range(1, self._size)}
        return [
            r for r, info in infos.items() if not info or info.leader_nonce != leader.nonce
        ] or [0]

    def _acknowledge(self, nonce: str) -> None:
        with suppress(RuntimeError):  # Rank 0 may shut the store down before the reply is sent.
            self._store.add(f"{nonce}/readers", 1)

    def _wait_for_readers(self, timeout: float) -> None:
        """Keep rank 0, which usually hosts the store, alive until all ranks know the outcome."""
        deadline = time.monotonic() + timeout
        key = f"{self._info.nonce}/readers"
        while self._store.add(key, 0) < self._size - 1 and time.monotonic() < deadline:
            time.sleep(0.005)

    def _failed_attempts(self) -> int:
        """Return how many times in a row this process has failed to join this group."""
        last = self._read(self._rank)
        if last is None or not last.error or last.written < _IMPORT_TIME:
            return 0
        same = (last.process, last.group_name) == (self._info.process, self._info.group_name)
        return last.attempt if same else 0

    def _write(self) -> None:
        if not self._info.attempt:
            self._info = self._info._replace(attempt=self._failed_attempts() + 1)
        self._store.set(str(self._rank), json.dumps(self._info._replace(written=time.monotonic())))

    def _read(self, rank: int) -> _PeerInfo | None:
        key = str(rank)
        info = _PeerInfo(*json.loads(self._store.get(key))) if self._store.check([key]) else None
        self._first_seen.setdefault(rank, info)
        return info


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
    """Tell the other ranks not to wait for this one at a rendezvous. Blocks for at most 1 s."""

    def announce() -> None:
        for group in groups:
            store, rank = group_store(group, stage), group.rank()
            rendezvous = Rendezvous(store, rank, group.size(), group_name=group.group_name)
            rendezvous.fail(PeerLost(f"rank {rank} {reason}"))

    with suppress(CallTimeoutError, RuntimeError):  # The store may be gone.
        call_with_timeout(announce, 1.0)
