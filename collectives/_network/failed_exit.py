"""Ends a job on NCCL after a mismatch, a timeout or the loss of a rank.

Destroying an NCCL group waits for the node's other ranks, with no timeout, and Lightning destroys
the group in an exit handler. After these errors, some ranks may never get there, e.g. because
they're stuck in DDP's all-reduce. They would keep every other rank from exiting.

Just skipping that wait isn't enough. The launcher kills all ranks once one of them has failed, even
a rank that's still saving a checkpoint in an ``except`` clause. So we replace it with
:meth:`FailedExit.wait`, which only gives up on stuck ranks. The ranks share these store keys:

``fatal``           Whether any rank got one of the errors above. Unaffected ranks check this too,
                    because if only some ranks destroyed the group, they would wait forever.
``handling``        The number of ranks that got one of those errors and aren't exiting yet.
``exiting``         The number of ranks that are exiting.
``exiting/<rank>``  Whether this particular rank is exiting.
"""

from __future__ import annotations

import multiprocessing.util
import re
import time
from functools import partial
from weakref import WeakKeyDictionary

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
_GRACE = 2.0  # How long a failing rank waits for ranks that haven't noticed the failure.
_MAX_WAIT = 1800.0
# An exit handler can't see the exit status, and Hydra and ddp_spawn turn an uncaught exception into
# sys.exit(1). So we assume that a rank is failing unless it ran for this long after its error.
_RECOVERED_AFTER = 60.0

# When this rank last raised a fatal error. The key is the default group, which can change.
_raised_at: WeakKeyDictionary[object, float] = WeakKeyDictionary()


def uses_nccl() -> bool:
    """Return whether this process uses a GPU and has an NCCL group."""
    backends = map(dist.get_backend_config, process_groups())
    return torch.cuda.is_initialized() and any("nccl" in backend for backend in backends)


def record_error(error: BaseException) -> None:
    """If ``error`` ends the job, tell the other ranks that this rank is handling it."""
    if not _is_fatal(error) or not uses_nccl():
        return
    store = _open_store()
    if dist.group.WORLD not in _raised_at:
        store.health.attempt(partial(store.increment, "handling"))
    _raised_at[dist.group.WORLD] = time.monotonic()
    store.health.attempt(partial(store.increment, "fatal"))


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
    if dist.group.WORLD in _raised_at:
        store = _open_store()
        store.health.attempt(partial(store.increment, "handling", amount=-1))
        torch.cuda.synchronize()
        store.health.attempt(partial(store.increment, "handling"))


def has_job_failed() -> bool:
    """Return whether destroying the default group could wait forever for a stuck or lost rank."""
    if not uses_nccl():
        return False
    store = _open_store()
    num_fatal = store.health.attempt(partial(store.count, "fatal"))
    if num_fatal is None:  # The store is gone, which is normal if rank 0 finished first.
        return dist.group.WORLD in _raised_at
    return num_fatal > 0


class FailedExit:
    """One rank's side of the end of a failed job."""

    def __init__(self) -> None:
        self._store = _open_store()
        self._rank = dist.get_rank()
        self._raised_at = _raised_at.get(dist.group.WORLD)
        self._has_waited = False
        # A finalizer runs only once. If nothing calls wait(), it runs after the exit handlers.
        arrive = partial(self._store.health.attempt, self._arrive)
        self._finalizer = multiprocessing.util.Finalize(None, arrive, exitpriority=0)

    def wait(self) -> None:
        """Wait until every rank is either exiting or stuck. Only the first call has an effect."""
        if not self._has_waited:
            self._has_waited = True
            self._finalizer()
            self._store.health.attempt(self._poll)

    def is_stuck(self, rank: int) -> bool:
        """After :meth:`wait`, return whether a global rank is known not to be exiting."""
        return self._store.health.attempt(partial(self._store.count, f"exiting/{rank}")) == 0

    def _arrive(self) -> None:
        self._store.increment(f"exiting/{self._rank}")
        self._store.increment("exiting")
        if self._raised_at is not None:
            self._store.increment("handling", amount=-1)

    def _poll(self) -> None:
        size = dist.get_world_size()
        intervals = poll_intervals(num_pollers=size)
        start = quiet_since = time.monotonic()
        # Only a failing rank gives up on the others. If the job recovered, they may just be slow.
        is_failing = self._raised_at is not None and start - self._raised_at < _RECOVERED_AFTER
        while self._store.count("exiting") < size:
            now = time.monotonic()
            if self._store.count("handling") or not is_failing:
                quiet_since = now
            if now > min(quiet_since + _GRACE, start + _MAX_WAIT):
                return
            time.sleep(next(intervals))


def _open_store() -> CheckedStore:
    assert dist.group.WORLD is not None
    where = RankAndSize(dist.get_rank(), dist.get_world_size())
    return CheckedStore(group_store(dist.group.WORLD, "failed exit"), where, default_store_health())
