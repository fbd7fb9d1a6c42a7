"""Fixtures for the tests that run large jobs."""

from __future__ import annotations

import pytest


@pytest.fixture(autouse=True)
def check_markers(request: pytest.FixtureRequest) -> None:
    """Keep these tests out of the other tiers, and check the emulator's reports for each one."""
    assert request.node.get_closest_marker("scale"), "tests in tests/scale need the marker `scale`"
    if request.node.get_closest_marker("accelerator"):
        request.getfixturevalue("job_directory")
