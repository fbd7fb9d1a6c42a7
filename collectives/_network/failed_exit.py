"""Ends a job on NCCL after a mismatch, a timeout or the loss of a rank.

Destroying an NCCL group waits for the node's other ranks, with no timeout, and Lightning destroys
the group in an exit handler. After these errors, some ranks may never get there, e.g. because
they're stuck in DDP's all-reduce. They would keep every other rank from exiting.

So if a rank exits with an error status, all ranks skip the destroy. They first wait for the ranks
that aren't stuck, because the launcher kills every rank once one of them has failed, even a rank
that's still saving a checkpoint in an ``except`` clause. If no rank exits with an error status, the
job has recovered, and it destroys the group as usual. The ranks share these store keys:

``busy``            The number of ranks that are worth waiting for. They got one of the errors above
                    or are running their exit handlers, and haven't reached the destroy yet.
``failed``          The number of ranks that are exiting with an error status.
``exiting/<rank>``  Whether this rank has reached the destroy.
"""

from __future__ import annotations

import multiprocessing.util
import re
import sys
import time
from functools import partial
from typing import Any, NoReturn
from weakref import WeakSet

import torch
import torch.distributed as dist

from .._protocol.description import describe
from .._runtime.store import poll_intervals
from .._utils.reporting import RankAndSize
from .._utils.torch_internals import process_groups
from ..errors import ExchangeError
from .rendezvous import CheckedStore, group_store
from .store_health import default_store_health

# All durations are in seconds.
_GRACE = 2.0  # How long we wait for ranks that haven't noticed the failure.
_MAX_WAIT = 1800.0

# The default groups in which this rank counts as busy. A process can have several in a row.
_busy_in: WeakSet[object] = WeakSet()


class _RecordingExit:
    """A replacement for ``sys.exit`` that keeps the status and the error for exit handlers.

    Hydra and ``ddp_spawn`` catch the error and call ``sys.exit(1)``. To an exit handler, that looks
    the same as a job that caught the error and finished.
    """

    def __init__(self) -> None:
        self.status: Any = None
        self.failure = ""  # Only text, because the error's traceback would keep the groups alive.
        self._exit = sys.exit

    def __call__(self, status: Any = None, /) -> NoReturn:
        self.status = status
        error = sys.exc_info()[1]
        if not status:
            self.failure = ""
        elif error is not None:  # A spawned worker calls sys.exit again, after the except clause.
            self.failure = f"raised {describe(error)}"
        self._exit(status)


def watch_sys_exit() -> None:
    """Start recording the calls to ``sys.exit``."""
    if not isinstance(sys.exit, _RecordingExit):
        sys.exit = _RecordingExit()


def failure_behind_sys_exit() -> str:
    """Describe the error that this process caught and exited on, or return "" if there's none."""
    return getattr(sys.exit, "failure", "")


def uses_nccl() -> bool:
    """Return whether this process uses a GPU and has an NCCL group."""
    backends = map(dist.get_backend_config, process_groups())
    return torch.cuda.is_initialized() and any("nccl" in backend for backend in backends)


def record_error(error: BaseException) -> None:
    """If ``error`` may leave a rank stuck, tell the other ranks that this rank is handling it."""
    if _is_fatal(error) and uses_nccl():
        _mark_busy()


def _mark_busy() -> None:
    if dist.group.WORLD not in _busy_in:
        _busy_in.add(dist.group.WORLD)
        watch_sys_exit()
        _add_busy_ranks(1)


def _add_busy_ranks(amount: int) -> None:
    store = _open_store()
    store.health.attempt(partial(store.increment, "busy", amount=amount))


def _is_fatal(error: BaseException) -> bool:
    """Return whether ``error`` may leave a rank stuck. Other errors don't change how a job ends."""
    if not isinstance(error, ExchangeError):
        return False
    is_store_lost = isinstance(error.__cause__, dist.DistError)
    # This also matches a PeerLost that quotes a mismatch or a timeout in another group.
    is_mismatch_or_timeout = re.search("Exchange(Mismatch|Timeout)", describe(error)) is not None
    return is_mismatch_or_timeout or error.is_rank_lost or is_store_lost


def synchronize_after_error() -> None:
    """If this rank raised an error, wait for its GPU, and let the other ranks give up on it.

    The error may have interrupted a backward pass after DDP started an all-reduce that the other
    ranks will never join. Call this before code that would block on that all-reduce anyway.
    """
    if dist.group.WORLD in _busy_in:
        _add_busy_ranks(-1)
        torch.cuda.synchronize()
        _add_busy_ranks(1)


def may_have_stuck_ranks() -> bool:
    """Return whether destroying the default group could wait forever for a stuck or lost rank."""
    if not uses_nccl():
        return False
    if dist.group.WORLD in _busy_in:
        return True
    store = _open_store()  # It may be gone, which is normal if rank 0 finished first.
    return bool(store.health.attempt(lambda: store.count("busy") + store.count("failed")))


class FailedExit:
    """One rank's side of the end of a job that may have failed. Create it in an exit handler."""

    def __init__(self) -> None:
        self._store = _open_store()
        self._rank = dist.get_rank()
        uncaught_exception = getattr(sys, "last_value", None)
        exit_status = getattr(sys.exit, "status", None)
        self._has_failed = uncaught_exception is not None or exit_status not in (None, 0)
        _mark_busy()
        # A finalizer runs only once. If nothing calls wait(), it runs after the exit handlers.
        arrive = partial(self._store.health.attempt, self._arrive)
        self._finalizer = multiprocessing.util.Finalize(None, arrive, exitpriority=0)

    def wait(self) -> bool:
        """Wait until every rank is either exiting or stuck, and return whether the job failed."""
        if self._finalizer.still_active():
            self._finalizer()
            self._store.health.attempt(self._poll)
        return self._has_failed

    def is_stuck(self, rank: int) -> bool:
        """After :meth:`wait`, return whether a global rank is known not to be exiting."""
        return self._store.health.attempt(partial(self._store.count, f"exiting/{rank}")) == 0

    def _arrive(self) -> None:
        self._store.increment("failed", amount=int(self._has_failed))
        self._store.increment(f"exiting/{self._rank}")
        self._store.increment("busy", amount=-1)

    def _poll(self) -> None:
        intervals = poll_intervals(num_pollers=dist.get_world_size())
        start = quiet_since = time.monotonic()
        while time.monotonic() < min(quiet_since + _GRACE, start + _MAX_WAIT):
            time.sleep(next(intervals))
            if self._store.count("busy"):
                quiet_since = time.monotonic()
            # Read this every time, because the store goes away when rank 0 stops waiting.
            self._has_failed |= self._store.count("failed") > 0


def _open_store() -> CheckedStore:
    assert dist.group.WORLD is not None
    where = RankAndSize(dist.get_rank(), dist.get_world_size())
    return CheckedStore(group_store(dist.group.WORLD, "failed exit"), where, default_store_health())
