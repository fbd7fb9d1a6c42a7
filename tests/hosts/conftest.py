"""Fixtures of the tests that run on test hosts."""

from __future__ import annotations

import pytest


@pytest.fixture(autouse=True)
def check_markers(request: pytest.FixtureRequest) -> None:
    """Keep these tests out of ``make test``, and check the emulator's reports for each of them."""
    assert request.node.get_closest_marker("hosts"), "tests in tests/hosts need the marker `hosts`"
    if request.node.get_closest_marker("accelerator"):
        request.getfixturevalue("job_directory")


@pytest.fixture(autouse=True)
def use_connection_path(connection_path: str) -> None:
    """Run every test on both paths. See ``tests/support/connection_paths.py``."""
