"""Fixtures of the tests that run on a real SLURM."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.slurm import Cluster


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    assert request.node.get_closest_marker("slurm"), "a test on SLURM needs the marker `slurm`"
    with Cluster() as running:
        yield running
