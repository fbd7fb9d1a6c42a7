"""Checks large jobs under ``ulimit -n``. Rank 0 needs the most files, since it hosts the store."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring
from tests.support.hosts import count_resources, record
from tests.support.large_jobs import large_job

pytestmark = [pytest.mark.scale, pytest.mark.timeout(900)]

STANDARD_STREAMS = 3
SPARE_FILES = 3  # PyTorch briefly opens a few more files, e.g. to look up a hostname.


def with_library() -> None:
    dist.init_process_group("gloo")
    ring = Exchange(Ring, RawDDPAdapter())
    x = torch.tensor([ring.rank])
    from_left, from_right = ring.exchange(to_left=x, to_right=x)
    assert from_left.item() == (ring.rank - 1) % ring.size
    assert from_right.item() == (ring.rank + 1) % ring.size


def with_plain_pytorch() -> None:
    before = count_resources()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    size = dist.get_world_size()
    operations = []
    for peer in ((rank - 1) % size, (rank + 1) % size):
        operations.append(dist.P2POp(dist.isend, torch.tensor([rank]), peer))
        operations.append(dist.P2POp(dist.irecv, torch.tensor([-1]), peer))
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    record(open_files=count_resources().since(before).open_files)
    dist.barrier()  # Rank 0 must keep the store running until every rank has connected.


@pytest.mark.parametrize("program", [with_plain_pytorch, with_library])
@pytest.mark.parametrize(("world_size", "max_files"), [(33, 128), (128, 384)])
def test_job_fits_in_the_limit(
    world_size: int, max_files: int, program: Callable[[], None]
) -> None:
    with large_job(program, world_size, max_files=max_files) as job:
        job.check(timeout=600)


def test_running_out_of_files_gives_an_error_that_mentions_ulimit() -> None:
    with large_job(with_plain_pytorch, 33) as job:
        job.check()
        max_files = job.records()[0]["open_files"] + STANDARD_STREAMS + SPARE_FILES
    with large_job(with_plain_pytorch, 33, max_files=max_files) as job:
        job.check()
    with large_job(with_library, 33, max_files=max_files) as job:
        exit_codes = job.wait(timeout=120)
        assert None not in exit_codes, job.report()
        assert exit_codes[0] == 1, job.report()
        assert "ulimit -n" in job.output(0), job.report()
