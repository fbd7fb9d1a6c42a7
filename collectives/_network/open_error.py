"""Decides whether this process is exiting because of an error that may have left a rank stuck.

For example, in a hyperparameter search::

    try:
        train(config)             # A mismatch opens an error.
    except ExchangeMismatch:
        save(model)               # Other ranks wait for this one before they exit.
    train(next_config)            # The error is closed, and no longer affects how the job ends.

An error is closed once the rank has left its ``except`` clause and creates or uses an Exchange.
``failed_exit.py`` ends the job.
"""

from __future__ import annotations

import re
import sys
import threading
from typing import Any

import torch
import torch.distributed as dist

from .._protocol.description import describe
from .._utils.torch_internals import count_collectives
from ..errors import ExchangeError
from .exit_patches import restore_sys_exit, watch_sys_exit
from .failed_exit import Counters, FailedExit, uses_nccl


class OpenError:
    """The latest error that this rank hasn't moved on from, if any.

    Attributes:
        is_open: Whether there is such an error.
    """

    def __init__(self) -> None:
        self.is_open = False
        self._is_in_subgroup = False
        self._progress: object = None  # The default group's, at the time of the error.
        self._exit_status: Any = None
        self._exit_reason = ""  # Only text, because a traceback would keep the groups alive.
        self._original_exit = sys.exit

    def open(self, error: BaseException, *, is_in_subgroup: bool = False) -> None:
        """If ``error`` may leave a rank stuck, tell the other ranks that we're handling it."""
        if not (_is_fatal(error) and uses_nccl()):
            return
        self._is_in_subgroup = is_in_subgroup
        self._progress = _read_progress()
        if not self.is_open:
            self.is_open = True
            self._original_exit = sys.exit
            watch_sys_exit(self._record_exit)
        Counters().set_busy(is_busy=True)  # Always, since the store may have been replaced.

    def move_on(self) -> None:
        """Close the error, unless this call is part of handling it or runs in the background."""
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_main_thread and not _follows_fatal_error(sys.exc_info()[1]):
            self.close()

    def close(self) -> None:
        """Undo :meth:`open`, so that the process ends as if there had been no error."""
        if not self.is_open:
            return
        self.is_open = False
        self._exit_status = None
        self._exit_reason = ""
        restore_sys_exit(self._original_exit)
        if dist.is_initialized():
            Counters().set_busy(is_busy=False)

    def abandon(self) -> None:
        """Forget the error in a forked child, which must not use the parent's store."""
        self.is_open = False

    def synchronize(self) -> None:
        """If an error is open, wait for this rank's GPU, and let the other ranks give up on it.

        The error may have interrupted a backward pass after DDP started an all-reduce that the
        other ranks will never join. Call this before code that would block on it anyway.
        """
        if self.is_open:
            counters = Counters()
            counters.set_busy(is_busy=False)
            torch.cuda.synchronize()
            counters.set_busy(is_busy=True)

    def exit_reason(self) -> str:
        """Describe the error whose ``except`` clause called ``sys.exit``, or return ""."""
        return self._exit_reason

    def start_exit(self, uncaught: BaseException | None) -> FailedExit | None:
        """Return this rank's side of the job's end, or ``None`` if no rank has an open error."""
        if not uses_nccl():
            return None
        has_failed = _follows_fatal_error(uncaught) or bool(self._exit_reason)
        if self.is_open and not has_failed and _read_progress() != self._progress:
            self.close()  # The ranks went on without this library.
        # With sys.exit(main()), the except clause is already over. That could also be an unrelated
        # failure, so we ignore it after a subgroup's error, which didn't involve the other ranks.
        if self.is_open and not self._is_in_subgroup:
            has_failed |= uncaught is not None or bool(self._exit_status)
        counters = Counters()
        # The store may be gone, which is normal if rank 0 finished first.
        if has_failed or self.is_open or counters.get("busy") or counters.get("failed"):
            return FailedExit(counters, has_failed=has_failed, has_open_error=self.is_open)
        return None

    def _record_exit(self, status: Any) -> None:
        """Record the status passed to ``sys.exit``, which Python doesn't give to exit handlers."""
        self._exit_status = status
        error = sys.exc_info()[1]
        if not status:
            self._exit_reason = ""
        elif error is not None and _follows_fatal_error(error):
            self._exit_reason = f"raised {describe(error)}"


def _read_progress() -> object:
    """Return a value that changes whenever the default group is replaced or runs a collective."""
    assert dist.group.WORLD is not None
    return id(dist.group.WORLD), count_collectives(dist.group.WORLD)


def _is_fatal(error: BaseException) -> bool:
    """Return whether ``error`` may leave a rank stuck. Other errors don't change how a job ends."""
    if not isinstance(error, ExchangeError):
        return False
    is_store_lost = isinstance(error.__cause__, dist.DistError)
    # This also matches a PeerLost that quotes a mismatch or a timeout in another group.
    is_mismatch_or_timeout = re.search("Exchange(Mismatch|Timeout)", describe(error)) is not None
    return is_mismatch_or_timeout or error.is_rank_lost or is_store_lost


def _follows_fatal_error(error: BaseException | None) -> bool:
    """Return whether ``error`` is fatal, or was raised while handling a fatal error."""
    while error is not None and not _is_fatal(error):
        error = error.__context__
    return error is not None


open_error = OpenError()
