"""A profiler may stop while the receives that we posted in advance are still waiting."""

from __future__ import annotations

import pytest

from adapters.raw_ddp import RawDDPAdapter
from tests.support import accelerator
from tests.support.profiled_jobs import JOBS
from tests.support.transports import use_transport


@pytest.mark.sample("ranks=2-torch-full_mesh")
@pytest.mark.ranks(2, timeout=60)
@pytest.mark.parametrize("profiler", JOBS)
def test_scheduled_profiler_over_gloo(profiler, monkeypatch):
    use_transport("gloo", monkeypatch)
    JOBS[profiler](RawDDPAdapter())


@pytest.mark.slow
@accelerator.lightning_ddp
@accelerator.ranks(2)
@pytest.mark.parametrize("profiler", JOBS)
def test_scheduled_profiler_on_gpus(profiler, monkeypatch):
    use_transport("gloo", monkeypatch)
    JOBS[profiler](RawDDPAdapter())
