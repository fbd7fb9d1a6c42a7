"""A rank is slow or gets killed while the ranks of a 33-rank job connect new pairs.

Rank 0 hosts the store, and nothing keeps it from exiting before the other ranks. By default, a
sample of the cases runs. ``make test-scale ARGS=tests/scale/test_connecting.py`` runs all of them.
"""

from __future__ import annotations

import ctypes
import os
import re
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring
from tests.support.connecting import PAIR_POINTS, POINTS, run_at
from tests.support.hosts import record
from tests.support.large_jobs import large_job

pytestmark = [pytest.mark.scale, pytest.mark.timeout(600)]

SIZE = 33
CULPRIT = 17
READY = "The first step is done.\n"
TIMEOUT = 120  # Seconds. This is much less than the group's timeout, so no rank may wait for that.


def all_gather() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    assert ring.all_gather(torch.tensor([ring.rank])).tolist() == list(range(SIZE))


def shift() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    assert ring.shift(torch.tensor(ring.rank), 5) == (ring.rank - 5) % SIZE


def mesh_axis() -> None:
    grid = Exchange(Mesh((3, 11), axes=("row", "column")), RawDDPAdapter())
    column = grid.all_gather(torch.tensor([grid.rank]), axis="row")
    assert column.tolist() == list(range(grid.rank % 11, SIZE, 11))


def permute() -> None:
    """Rank 0 only needs rank 1, so it exits right after startup."""
    ring = Exchange(Ring, RawDDPAdapter())
    received = ring.permute(torch.tensor(ring.rank), [(0, 1), (CULPRIT, 30), (7, CULPRIT)])
    assert received == {1: 0, 30: CULPRIT, CULPRIT: 7}.get(ring.rank, 0)


def backward() -> None:
    ring = Exchange(Ring, RawDDPAdapter())
    x = torch.ones((), requires_grad=True)
    ring.join(ring.rank * ring.shift(x, 7)).backward()
    assert x.grad == (ring.rank + 7) % SIZE


@pytest.mark.sample(5)
@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("last_call", [all_gather, shift, mesh_axis, permute, backward])
def test_rank_0_exits_while_another_rank_connects(
    last_call: Callable[[], None], point: str
) -> None:
    def delay() -> None:
        record(was_delayed=True)
        time.sleep(0.3)

    def program() -> None:
        dist.init_process_group("gloo")
        if dist.get_rank() == CULPRIT:
            run_at(point, delay)
        last_call()

    with large_job(program, SIZE) as job:
        job.check(TIMEOUT)
        assert job.records()[CULPRIT]["was_delayed"]


def get_killed() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def reduce_scatter_after_a_shift(victim: int, point: str, late_ranks: range, go: Path) -> None:
    dist.init_process_group("gloo")
    ring = Exchange(Ring, RawDDPAdapter())
    ring.shift(torch.ones(1))
    if ring.rank == victim and point in POINTS:
        run_at(point, get_killed)
    print(READY, end="")
    while not go.exists():
        time.sleep(0.1)
    if ring.rank == victim and point not in POINTS:
        get_killed()
    if ring.rank in late_ranks:
        time.sleep(4)  # By then, the other ranks have usually failed and exited.
    ring.reduce_scatter(torch.ones(SIZE))


@pytest.mark.sample(4)
@pytest.mark.parametrize("point", ["before the call", *PAIR_POINTS])
@pytest.mark.parametrize("late_ranks", [range(0), range(20, SIZE)], ids=["together", "some late"])
@pytest.mark.parametrize("victim", [0, CULPRIT])
def test_survivors_name_a_rank_that_is_killed_while_connecting(
    victim: int, late_ranks: range, point: str, tmp_path: Path
) -> None:
    go = tmp_path / "go"
    program = partial(reduce_scatter_after_a_shift, victim, point, late_ranks, go)
    with large_job(program, SIZE) as job:
        assert job.wait_for(READY, count=SIZE), job.report()
        go.touch()
        start = time.monotonic()
        exit_codes = job.wait(TIMEOUT)
        print(f"The last rank exited after {time.monotonic() - start:.1f} s.")
        assert exit_codes.pop(victim) == -signal.SIGKILL
        assert exit_codes == [1] * (SIZE - 1), job.report()
        for rank in set(range(SIZE)) - {victim}:
            output = job.output(rank)
            assert re.search(rf"PeerLost: rank {victim} exited", output), f"rank {rank}:\n{output}"


def test_ranks_connect_to_a_root_that_held_the_gil_for_most_of_the_timeout() -> None:
    """The kernel would retry a dropped connection request after 31 s, and then after 63 s."""

    def program() -> None:
        dist.init_process_group("gloo")
        ring = Exchange(Ring, RawDDPAdapter(), timeout=60)
        ring.shift(torch.ones(1))
        dist.barrier()
        if ring.rank == 0:
            ctypes.PyDLL(None).sleep(43)
        else:
            time.sleep(ring.rank / 8)  # The early ranks must leave room for the late ones.
        # Shape discovery would wait for rank 0 before any new pair started to connect.
        gathered = ring.gather(torch.tensor([ring.rank]), dst=0, shapes="same")
        if ring.rank == 0:
            assert gathered is not None
            assert gathered.tolist() == list(range(SIZE))

    with large_job(program, SIZE) as job:
        job.check(2 * TIMEOUT)
