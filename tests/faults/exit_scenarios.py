"""The different ways a job can end, each compared with the same job in plain PyTorch.

Three ranks make their last call. One of them is late: it keeps working and then saves a file.
Either that rank or an early rank then exits in one of six ways, and the other two ranks return.

The late rank must save its file. Each rank must also have the same outcome as in plain PyTorch,
except that exiting the adapter's ``with`` block raises an error if a peer crashed or died from an
exception. Healthy ranks must not log a stack trace, unless the store shuts down mid-request.

We simulate torchrun by running the store in a separate process. The real torchrun also kills all
ranks as soon as one fails, which is covered by ``tests/engine/test_end_of_job.py``.
"""

from __future__ import annotations

import itertools
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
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

# The outcome of the rank that exits in this way.
WAYS = {
    "returns": Expected(has_clean_log=True),
    "exits with 0": Expected((SystemExit,), exit_code=0, has_clean_log=True),
    "exits with 3": Expected((SystemExit,), exit_code=3, has_clean_log=True),
    "raises": Expected((ValueError,)),
    "raises and catches": Expected(has_clean_log=True),
    "is killed": Expected(exit_code=-signal.SIGKILL),
}
# What the other ranks say about a rank that exits in this way.
CAUSES = {"raises": "raised ValueError: no disk", "is killed": "exited or closed its connection"}


@dataclass(frozen=True)
class ExitScenario:
    """One row of the table.

    Args:
        form: Whether the job uses this library, and whether it uses ``with RawDDPAdapter()``.
        has_torchrun: Whether the store outlives rank 0.
        has_subgroup: Whether ranks 1 and 2 also communicate in a separate group.
        late: The rank that is late.
        is_very_late: Whether the late rank keeps working until the others exit, past any timeout.
        exiting_rank: The rank that exits in the given way.
        way: A key of ``WAYS``.
    """

    form: str
    has_torchrun: bool
    has_subgroup: bool
    late: int
    is_very_late: bool
    exiting_rank: int
    way: str

    def __str__(self) -> str:
        setting = self.form + ", torchrun" * self.has_torchrun + ", subgroup" * self.has_subgroup
        lateness = "very late" if self.is_very_late else "late"
        return f"ending ({setting}): {self.late} is {lateness}, {self.exiting_rank} {self.way}"

    @property
    def is_failure_seen(self) -> bool:
        """Whether a rank fails before the others have left their blocks."""
        is_last = self.exiting_rank == self.late and self.is_very_late
        return self.form == BLOCK and self.way in CAUSES and not is_last

    def races_with_store(self, rank: int) -> bool:
        """Return whether the store may end in the middle of a request, which torch then logs."""
        if self.has_torchrun or rank == 0:
            return False
        if self.is_very_late:
            return self.late not in (0, rank)
        return self.form != BLOCK or self.way != "returns"

    def expect(self, rank: int) -> Expected:
        """Return the outcome of a rank."""
        expected = WAYS["returns"]
        if rank == self.exiting_rank:
            expected = WAYS[self.way]
        elif self.is_failure_seen:
            cause = f"rank {self.exiting_rank} {CAUSES[self.way]}"
            # Only the store tells whether an exception was fatal, and rank 0 may end the store.
            may_miss_store = not self.has_torchrun and self.late != 0 and rank != 0
            may_go_on = self.way == "raises" and may_miss_store
            expected = Expected((PeerLost,), 5.0, (cause,), may_succeed=may_go_on)
        if rank == self.late:
            expected = replace(expected, flags=("saved",))
        if self.races_with_store(rank):
            expected = replace(expected, has_clean_log=False)
        return expected

    def to_fault(self) -> Fault:
        outcomes = {rank: self.expect(rank) for rank in range(SIZE)}
        return Fault(
            str(self), self.run, overrides=outcomes, size=SIZE, external_store=self.has_torchrun
        )

    def run(self, worker: Worker) -> None:
        with suppress(KeyError), self._job(worker):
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
            if worker.index == self.exiting_rank:
                self._exit()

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
        # NCCL waits for the other ranks here, so they all have to get this far.
        if backend == "gloo" or (self.way == "returns" and not self.is_very_late):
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
            time.sleep(2 * STALL)  # The detectors of the other ranks begin to use the store.

    def _exit(self) -> None:
        match self.way:
            case "exits with 0":
                sys.exit(0)
            case "exits with 3":
                sys.exit(3)
            case "raises":
                raise ValueError("no disk")
            case "raises and catches":
                raise KeyError("no metric")
            case "is killed":
                os.kill(os.getpid(), signal.SIGKILL)
            case _:
                assert self.way == "returns"


def _list_scenarios() -> Iterator[ExitScenario]:
    both = (False, True)
    ranks = (0, 2)  # Without torchrun, rank 0 hosts the store.
    for row in itertools.product(FORMS, both, both, ranks, both, ranks, WAYS):
        scenario = ExitScenario(*row)
        is_repeated = scenario.way == "returns" and scenario.exiting_rank != scenario.late
        if not is_repeated:
            yield scenario


EXIT_SCENARIOS = [scenario.to_fault() for scenario in _list_scenarios()]
