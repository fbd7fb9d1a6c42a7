"""Pytest plugin: ``slow_except`` marks all but a few cases of a parametrized test as ``slow``. ::

    @pytest.mark.slow_except("ranks=2-ring")
    @pytest.mark.ranks(2, 3, 5)
    @pytest.mark.parametrize("topology", ["ring", "chain"])
    def test_shift(topology): ...

Here ``make test`` runs ``test_shift[ranks=2-ring]``, and ``make test-slow`` the other five cases.
"""

from __future__ import annotations

from collections.abc import Generator

import pytest


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: `make test-slow` runs it instead of `make test`")
    config.addinivalue_line(
        "markers", "slow_except(*ids): all cases of this test are slow, except those with these IDs"
    )


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    collected = yield
    if isinstance(collected, list) and collected:  # These are the cases of one test function.
        _mark_slow_cases(collected)
    return collected


def _mark_slow_cases(cases: list[pytest.Function]) -> None:
    marker = cases[0].get_closest_marker("slow_except")
    if marker is None:
        return
    unknown = set(marker.args) - {case.callspec.id for case in cases}
    if unknown:
        name = cases[0].originalname
        pytest.fail(f"{name}: slow_except() names no such case: {sorted(unknown)}", pytrace=False)
    for case in cases:
        if case.callspec.id not in marker.args:
            case.add_marker(pytest.mark.slow)
