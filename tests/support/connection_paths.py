"""Pytest plugin that runs every network test on both of the ways that ranks can connect.

A job of up to 32 ranks uses gloo's full mesh. A larger one connects pair by pair, using our own
code. Tests only start a few ranks, so this plugin runs them a second time with the threshold
lowered. It applies to every test that starts ranks and uses the ``connection_path`` fixture, which
``tests/hosts`` and ``tests/network`` do automatically.

If a test only applies to one path, say so with a marker::

    @pytest.mark.connection_paths("pairwise")
    def test_listener(): ...
"""

from __future__ import annotations

import pytest

from collectives._network.transports import host

_THRESHOLDS = {"full_mesh": host.MAX_FULL_MESH_SIZE, "pairwise": 1}


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "connection_paths(*paths): only run this test with 'full_mesh' or 'pairwise'"
    )


@pytest.hookimpl(trylast=True)  # Put the path at the end of the test's ID.
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    test = metafunc.definition
    starts_ranks = test.get_closest_marker("ranks") or test.get_closest_marker("hosts")
    if starts_ranks and "connection_path" in metafunc.fixturenames:
        marker = test.get_closest_marker("connection_paths")
        paths = marker.args if marker else list(_THRESHOLDS)
        metafunc.parametrize("connection_path", paths, indirect=True)


@pytest.fixture
def connection_path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Select the path for this process and its forks. For a script, use :func:`script_header`."""
    path: str = getattr(request, "param", "full_mesh")
    monkeypatch.setattr(host, "MAX_FULL_MESH_SIZE", _THRESHOLDS[path])
    return path


def script_header() -> str:
    """Return the lines that make a script use the same path as the current test."""
    threshold = host.MAX_FULL_MESH_SIZE
    return f"import {host.__name__} as _host\n_host.MAX_FULL_MESH_SIZE = {threshold}\n"
