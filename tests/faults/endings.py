"""The ways in which a job can end, each beside the same job in plain torch.

Three ranks make their last call. One of them is late: it goes on working, and saves a file. Either
that rank or an early rank then leaves in one of five ways, and the other two ranks return.

The file is always saved. Each rank also has the outcome that it has in plain torch, and is as
silent, with one difference: the end of the adapter's block raises if a peer has crashed or raised.

torchrun is imitated by a store in another process. The real torchrun also kills all ranks once a
rank fails, which ``tests/engine/test_end_of_job.py`` covers.
"""

from __future__ import annotations

import itertools
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from collectives.errors import PeerLost

from .harness import ACCELERATOR, STALL, Expected, Fault, Worker

SIZE = 3
PLAIN, NO_BLOCK, BLOCK = FORMS = ("plain torch", "no block", "block")
_SHORT_TIMEOUT = 0.3
_LONG_TIMEOUT = 600.0  # A rank that waits for this timeout exceeds the time limit of the run.

# The outcome of the rank that leaves in this way.
WAYS = {
    "returns": Expected(is_silent=True),
    "exits with 0": Expected((SystemExit,), exit_code=0, is_silent=True),
    "exits with 3": Expected((SystemExit,), exit_code=3, is_silent=True),
    "raises": Expected((ValueError,)),
    "is killed": Expected(exit_code=-signal.SIGKILL),
}
# What the other ranks say about a rank that leaves in this way.
CAUSES = {"raises": "raised ValueError: no disk", "is killed": "exited or closed its connection"}


@dataclass(frozen=True)
class Ending:
    """One row of the table.

    Args:
        form: Whether the job uses this library, and ``with RawDDPAdapter()``.
        has_torchrun: Whether the store outlives rank 0.
        has_subgroup: Whether ranks 1 and 2 also communicate in a group of their own.
        late: The rank that is late.
        is_very_late: Whether that rank works until the others are gone, and so beyond any timeout.
        leaver: The rank that leaves in the given way.
        way: A key of ``WAYS``.
    """

    form: str
    has_torchrun: bool
    has_subgroup: bool
    late: int
    is_very_late: bool
    leaver: int
    way: str

    def __str__(self) -> str:
        setting = self.form + ", torchrun" * self.has_torchrun + ", subgroup" * self.has_subgroup
        lateness = "very late" if self.is_very_late else "late"
        return f"ending ({setting}): {self.late} is {lateness}, {self.leaver} {self.way}"

    @property
    def is_failure_seen(self) -> bool:
        """Whether a rank fails before the others have left their blocks."""
        is_last = self.leaver == self.late and self.is_very_late
        return self.form == BLOCK and self.way in CAUSES and not is_last

    def races_with_store(self, rank: int) -> bool:
        """Return whether the store may end in the middle of a request, which torch then logs."""
        if self.has_torchrun or rank == 0:
            return False
        if self.is_very_late:
            return self.late not in (0, rank)
        return self.form != BLOCK or self.way != "returns"

    def to_fault(self) -> Fault:
        outcomes = dict.fromkeys(range(SIZE), WAYS["returns"])
        if self.is_failure_seen:
            cause = f"rank {self.leaver} {CAUSES[self.way]}"
            outcomes = dict.fromkeys(range(SIZE), Expected((PeerLost,), 5.0, (cause,)))
        outcomes[self.leaver] = WAYS[self.way]
        outcomes[self.late] = replace(outcomes[self.late], flags=("saved",))
        for rank in filter(self.races_with_store, range(SIZE)):
            outcomes[rank] = replace(outcomes[rank], is_silent=False)
        return Fault(
            str(self), self.run, overrides=outcomes, size=SIZE, external_store=self.has_torchrun
        )

    def run(self, worker: Worker) -> None:
        with self._job(worker):
            self._communicate(worker, group=None)
            if self.has_subgroup:
                subgroup = dist.new_group([1, 2])
                if worker.index != 0:
                    self._communicate(worker, subgroup)
            worker.set_flag(f"{worker.index} communicated")
            worker.wait_for(*(f"{rank} communicated" for rank in range(SIZE)))
            if worker.index == self.late:
                self._work(worker)
                worker.set_flag("saved")
            worker.report("fault")
            if worker.index == self.leaver:
                self._leave()

    @contextmanager
    def _job(self, worker: Worker) -> Iterator[None]:
        if self.form == BLOCK:
            with worker.joined():
                # With a short timeout from the beginning, a busy machine could not start the job.
                times_out = self.is_very_late and not self.is_failure_seen
                worker.adapter._job._timeout = _SHORT_TIMEOUT if times_out else _LONG_TIMEOUT
                yield
            return
        backend = "gloo"
        worker.device = torch.device("cpu")
        if worker.transport == ACCELERATOR:
            backend = "nccl"
            worker.device = torch.device("cuda", worker.index)
            torch.cuda.set_device(worker.device)
        dist.init_process_group(backend, rank=worker.index, world_size=SIZE)
        yield
        dist.destroy_process_group()

    def _communicate(self, worker: Worker, group: dist.ProcessGroup | None) -> None:
        total = torch.ones((), device=worker.device)
        if self.form == PLAIN:
            dist.all_reduce(total, group=group)
        else:
            total = Exchange(Ring, RawDDPAdapter(group)).all_reduce(total)
        assert total == dist.get_world_size(group)

    def _work(self, worker: Worker) -> None:
        if self.is_very_late:
            worker.wait_for(*(f"{rank} exited" for rank in range(SIZE) if rank != self.late))
        else:
            time.sleep(2 * STALL)  # The watchdogs of the other ranks begin to use the store.

    def _leave(self) -> None:
        match self.way:
            case "exits with 0":
                sys.exit(0)
            case "exits with 3":
                sys.exit(3)
            case "raises":
                raise ValueError("no disk")
            case "is killed":
                os.kill(os.getpid(), signal.SIGKILL)


def _list_endings() -> Iterator[Ending]:
    both = (False, True)
    ranks = (0, 2)  # Without torchrun, rank 0 hosts the store.
    for row in itertools.product(FORMS, both, both, ranks, both, ranks, WAYS):
        ending = Ending(*row)
        is_repeated = ending.way == "returns" and ending.leaver != ending.late
        if not is_repeated:
            yield ending


ENDINGS = [ending.to_fault() for ending in _list_endings()]
