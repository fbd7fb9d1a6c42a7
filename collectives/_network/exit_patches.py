"""Replaces ``sys.exit`` and ``ProcessGroup.shutdown``, so that a failed NCCL job can end.

Destroying an NCCL group waits for the node's other ranks, with no timeout. After a failure, some of
them may never get there. We can't avoid the call, because it comes from the user's code or from an
exit handler such as Lightning's. Nothing is replaced until some rank has had an error, or has left
``with RawDDPAdapter()`` with an exception.

``sys.exit``
    Hydra and ``ddp_spawn`` catch the error and call ``sys.exit(1)``. To an exit handler, that looks
    the same as a job that caught the error and finished, which must destroy its groups as usual. We
    could delete this patch if Python's ``atexit`` gave its handlers the exit status.
``ProcessGroup.shutdown``
    ``destroy_process_group()`` calls this method on every group. We patch it instead of unsetting
    the default group, because the user's exit handlers may still call ``dist.get_rank()``. Aborting
    the groups in advance would break a job that recovers. We could delete both of these patches if
    ``destroy_process_group()`` had a hook, or gave up on missing ranks after a timeout.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Container
from functools import wraps
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from .failed_exit import FailedExit


def watch_sys_exit(record: Callable[[Any], None]) -> None:
    """Make ``sys.exit`` pass the exit status to ``record`` before it raises ``SystemExit``."""
    original = sys.exit

    @wraps(original)
    def record_and_exit(status: Any = None, /) -> NoReturn:
        record(status)
        original(status)

    sys.exit = record_and_exit


def restore_sys_exit(original: Callable[..., NoReturn]) -> None:
    """Undo :func:`watch_sys_exit`, unless other code has replaced ``sys.exit`` since then."""
    if getattr(sys.exit, "__wrapped__", None) is original:
        sys.exit = original


def abort_instead_of_shutdown(groups: Container[object]) -> None:
    """Make ``destroy_process_group()`` abort the groups that are in ``groups`` at that time."""
    shutdown = dist.ProcessGroup.shutdown

    def shutdown_or_abort(group: dist.ProcessGroup) -> None:
        if group in groups:
            torch.cuda.synchronize()  # Slower ranks may still need the data that we're sending.
            group.abort()
        else:
            shutdown(group)

    dist.ProcessGroup.shutdown = shutdown_or_abort  # type: ignore[assignment,method-assign]


def skip_shutdown_if_failed(failed_exit: FailedExit, before: Callable[[], object]) -> None:
    """Make ``destroy_process_group()`` call ``before``, and skip the shutdown if the job failed."""
    shutdown = dist.ProcessGroup.shutdown

    def shutdown_unless_failed(group: dist.ProcessGroup) -> None:
        before()
        if not failed_exit.wait():
            shutdown(group)

    dist.ProcessGroup.shutdown = shutdown_unless_failed  # type: ignore[assignment,method-assign]
