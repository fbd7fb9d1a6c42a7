"""Fixtures for the network tests."""

from __future__ import annotations

import pytest


@pytest.fixture(autouse=True)
def use_connection_path(connection_path: str) -> None:
    """Run every test that starts ranks on both paths. See ``tests/support/connection_paths.py``."""
