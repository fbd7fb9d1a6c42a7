"""Profiles a job whose ranks are on different nodes."""

from __future__ import annotations

import pytest

from adapters.raw_ddp import RawDDPAdapter
from tests.support.hosts import Cluster
from tests.support.profiled_jobs import JOBS

pytestmark = [pytest.mark.hosts, pytest.mark.slow]


@pytest.mark.parametrize("profiler", JOBS)
def test_scheduled_profiler(profiler):
    def program():
        with RawDDPAdapter(timeout=40) as adapter:
            JOBS[profiler](adapter)

    with Cluster(2) as cluster:
        cluster.ranks(program).check()
