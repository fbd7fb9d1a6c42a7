"""Ends a job on NCCL after a mismatch, a timeout or the loss of a rank.

Destroying an NCCL group waits for the node's other ranks, with no timeout, and Lightning destroys
the group in an exit handler. After these errors, some ranks may never get there, e.g. because
they're stuck in DDP's all-reduce. They would keep every other rank from exiting.

So if a rank exits because of such an error (see ``open_error.py``), all ranks skip the destroy.
They first wait for the ranks that aren't stuck, because the launcher kills every rank once one of
them has failed, even a rank that's still saving a checkpoint in an ``except`` clause. In any other
job, the ranks destroy the group as usual. They share these store keys:

``busy/<rank>``     Whether this rank is worth waiting for, because it's handling an error or
                    running its exit handlers.
``busy``            The number of busy ranks.
``failed``          The number of ranks that are exiting because of an error.
``exiting/<rank>``  Whether this rank is about to exit without destroying the group.

torchrun keeps its store when it restarts a job, so each attempt has its own set of keys.
"""

from __future__ import annotations

import multiprocessing.util
import time
from functools import partial

import torch
import torch.distributed as dist

from .._runtime.polling import poll_intervals
from .._runtime.store_setup import torchrun_hosts_store
from .._utils.torch_internals import process_groups
from .checked_store import CheckedStore, group_store

# All durations are in seconds.
_GRACE = 2.0  # How long we wait for ranks that haven't noticed the failure.
_MAX_WAIT = 1800.0


def uses_nccl() -> bool:
    """Return whether this process uses a GPU and has an NCCL group."""
    backends = map(dist.get_backend_config, process_groups())
    return torch.cuda.is_initialized() and any("nccl" in backend for backend in backends)


def join_attempt() -> None:
    """Start a new attempt if an earlier process with this rank took part in the current one."""

    def join() -> None:
        own_key = f"attempt/{dist.get_rank()}"
        attempt = store.count("attempt")
        if store.count(own_key) == attempt:
            attempt += 1
            store.write("attempt", attempt)
        store.write(own_key, attempt)

    # TORCHELASTIC_RESTART_COUNT won't do, because each node counts its own restarts.
    if torchrun_hosts_store():
        store = _open_store()
        store.health.attempt(join)


class Counters:
    """The current attempt's keys. No method raises or blocks if the store is gone."""

    def __init__(self) -> None:
        self.rank = dist.get_rank()
        self._store = _open_store()
        self._attempt = 0
        if torchrun_hosts_store():
            self._attempt = self._store.health.attempt(partial(self._store.count, "attempt")) or 0

    def get(self, name: str) -> int | None:
        """Return a counter's value, or ``None`` if the store is gone."""
        count = partial(self._store.count, f"{self._attempt}/{name}")
        return self._store.health.attempt(count)

    def add(self, name: str, amount: int) -> int | None:
        """Add to a counter, and return its new value."""
        increment = partial(self._store.increment, f"{self._attempt}/{name}", amount)
        return self._store.health.attempt(increment)

    def set_busy(self, *, is_busy: bool) -> None:
        """Tell the other ranks whether to wait for this one if they exit."""
        # Ask the store, because it may or may not have outlived an earlier default group.
        if self.get(f"busy/{self.rank}") == int(not is_busy):
            change = 1 if is_busy else -1
            self.add("busy", change)
            self.add(f"busy/{self.rank}", change)


class FailedExit:
    """One rank's side of the end of a job that may have failed. Create it in an exit handler.

    Args:
        counters: The store keys.
        has_failed: Whether this rank is exiting because of an error.
        has_open_error: Whether it has caught an error that other ranks may be about to get too.

    Attributes:
        has_failed: Whether any rank that we know of is exiting because of an error.
    """

    def __init__(self, counters: Counters, *, has_failed: bool, has_open_error: bool) -> None:
        self.has_failed = has_failed
        self._has_open_error = has_open_error
        self._counters = counters
        counters.set_busy(is_busy=True)
        # A finalizer runs only once. If nothing calls wait(), it runs after the exit handlers.
        self._arrive_once = multiprocessing.util.Finalize(None, self._arrive, exitpriority=0)

    def wait(self) -> bool:
        """Wait until every rank is either exiting or stuck, and return whether the job failed."""
        if self._arrive_once.still_active():
            self._arrive_once()
            self._poll()
            if not self.has_failed:  # If a rank fails after all, we'll be stuck in the destroy.
                self._counters.add(f"exiting/{self._counters.rank}", -1)
        return self.has_failed

    def is_stuck(self, rank: int) -> bool:
        """After :meth:`wait`, return whether a global rank is known not to be exiting."""
        return self._counters.get(f"exiting/{rank}") == 0

    def _arrive(self) -> None:
        num_failed = self._counters.add("failed", int(self.has_failed))
        self.has_failed |= bool(num_failed)
        self._counters.add(f"exiting/{self._counters.rank}", 1)
        self._counters.set_busy(is_busy=False)

    def _poll(self) -> None:
        intervals = poll_intervals(num_pollers=dist.get_world_size())
        start = quiet_since = time.monotonic()
        while time.monotonic() < start + _MAX_WAIT:
            num_busy = self._counters.get("busy")
            # Read this every time, because the store goes away when rank 0 stops waiting.
            self.has_failed |= bool(self._counters.get("failed"))
            grace = _GRACE if self.has_failed or self._has_open_error else 0
            if num_busy:
                quiet_since = time.monotonic()
            elif num_busy is None or time.monotonic() >= quiet_since + grace:
                return
            time.sleep(next(intervals))


def _open_store() -> CheckedStore:
    assert dist.group.WORLD is not None
    return group_store(dist.group.WORLD, "failed exit")
