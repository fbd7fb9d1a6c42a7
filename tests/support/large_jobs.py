"""Launches the jobs in ``tests/scale``, with eight ranks per node and the store on rank 0. ::

    with large_job(program, 33) as job:
        job.check()
        records = job.records()

The output and the records are deleted at the end of the block. Large jobs are slow to start, so add
your check to an existing one if you can.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist

from tests.support import cuda_emulator
from tests.support.hosts import Cluster, Job, LocalHost, missing_requirement, record
from tests.support.hosts.cluster import Program, Variables

RANKS_PER_NODE = 8


def nodes_for(world_size: int) -> Cluster:
    """Return enough nodes for a job, or skip the test if this machine can't emulate them."""
    count = math.ceil(world_size / RANKS_PER_NODE)
    if count == 1:
        return LocalHost()
    if reason := missing_requirement():
        pytest.skip(f"{world_size} ranks on {count} nodes: {reason}")
    return Cluster(count)


@contextmanager
def large_job(
    program: Program,
    world_size: int,
    *,
    env: Variables | None = None,
    max_files: int | None = None,
    quick_exit: bool = True,
) -> Iterator[Job]:
    """Start a job, and kill what's left of it when the block ends. See ``Cluster.ranks``."""
    with nodes_for(world_size) as cluster:
        yield cluster.ranks(
            program,
            RANKS_PER_NODE,
            env,
            world_size=world_size,
            max_files=max_files,
            quick_exit=quick_exit,
        )


def on_cpus(*world_sizes: int) -> list[object]:
    """Return cases for a test with the parameters ``world_size`` and ``backend``."""
    return [pytest.param(size, "gloo", id=f"{size}-cpus") for size in world_sizes]


def on_gpus(*world_sizes: int) -> list[object]:
    """Like :func:`on_cpus`, but with one emulated GPU per rank."""
    marks = [pytest.mark.accelerator, pytest.mark.emulator]
    return [pytest.param(size, "nccl", id=f"{size}-gpus", marks=marks) for size in world_sizes]


def init_process_group(backend: str) -> torch.device:
    """Create the default process group in a rank, and return the rank's device."""
    if backend == "gloo":
        dist.init_process_group("gloo")
        return torch.device("cpu")
    # An emulated machine has fewer than eight GPUs, so we give each rank a separate one.
    os.environ[cuda_emulator.MACHINE_VARIABLE] = os.environ["RANK"]
    device = torch.device("cuda", 0)
    torch.cuda.set_device(device)
    dist.init_process_group("nccl", device_id=device)
    return device


def in_single_process[T](function: Callable[[], T]) -> T:
    """Call a function in a fork and return its result.

    Use this for reference results. A backward pass in pytest's own process could start autograd's
    threads, and ranks forked after that couldn't use autograd.
    """
    with LocalHost() as host:
        job = host.ranks(lambda: record(result=function()), quick_exit=True)
        job.check()
        result: T = job.records()[0]["result"]
        return result
