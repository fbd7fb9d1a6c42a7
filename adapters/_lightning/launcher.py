"""Stops the stuck ranks of a failed job, if Lightning started them from this process.

With ``python train.py``, each node's first rank starts the others, but doesn't stop them when it
fails. A rank that's waiting in NCCL doesn't notice that its peers are gone, and would keep its GPU.
"""

from __future__ import annotations

import logging
from functools import partial
from subprocess import Popen
from typing import Any

from torch import distributed as dist

from collectives._engine.registry import registry
from collectives._network.failed_exit import FailedExit

_log = logging.getLogger("collectives")


def watch_launched_ranks(strategy: Any) -> None:
    """Make this process stop the ranks that ``strategy`` started, if they're stuck at exit."""
    processes = getattr(strategy.launcher, "procs", [])
    if processes and isinstance(processes[0], Popen):  # ddp_spawn stops its own processes.
        registry.on_failed_exit(partial(_stop_stuck_ranks, processes))


def _stop_stuck_ranks(processes: list[Popen[bytes]], failed_exit: FailedExit) -> None:
    if not failed_exit.wait():
        return
    ranks = list(enumerate(processes, start=dist.get_rank() + 1))
    # A Lightning thread watches this list, and kills this process as soon as one of them fails.
    # That could interrupt one of the user's exit handlers.
    processes.clear()
    for rank, process in ranks:
        if process.poll() is None and failed_exit.is_stuck(rank):
            _log.warning(
                "Killing rank %d, which is stuck. See the error above for the cause.", rank
            )
            process.kill()
