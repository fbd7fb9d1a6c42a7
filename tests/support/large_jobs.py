"""Launches the jobs in ``tests/scale``, with eight ranks per node and the store on rank 0. ::

    with large_job(program, 33) as job:
        job.check()
        records = job.records()

The output and the records are deleted at the end of the block.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.hosts import Cluster, Job, LocalHost, missing_requirement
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
