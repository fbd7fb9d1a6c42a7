"""Pytest plugin for the marker ``slow``, whose tests ``make test`` leaves to ``make test-slow``.

``slow_except`` marks all tests as slow but the ones that it names. On a function, it takes the IDs
of cases. Here ``make test`` runs ``test_shift[ranks=2-ring]``, but not the other five cases::

    @pytest.mark.slow_except("ranks=2-ring")
    @pytest.mark.parametrize("topology", ["ring", "chain"])
    @pytest.mark.ranks(2, 3, 5)
    def test_shift(topology): ...

On a module, it takes the names of functions or of single cases::

    pytestmark = pytest.mark.slow_except("test_gather", "test_shift[ranks=2-ring]")
"""

from __future__ import annotations

from collections.abc import Generator

import pytest


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: `make test-slow` runs it instead of `make test`")
    config.addinivalue_line("markers", "slow_except(*names): all other tests or cases are slow")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Apply ``slow_except`` to the tests of a module. A name that matches nothing is an error."""
    report = yield
    if not isinstance(collector, pytest.Module):
        return report  # The session reports only those tests that the command line names.
    tests = [node for node in report.result if isinstance(node, pytest.Function)]
    requested: set[str] = set()
    matched: set[str] = set()
    for test in tests:
        for marker in list(test.iter_markers("slow_except")):
            # A marker of a module must match one of its tests, and that of a function a case.
            is_on_function = marker in test.own_markers
            names = set(marker.args)
            if is_on_function:
                names = {f"{test.originalname}[{case}]" for case in marker.args}
            matches = names & {test.name, test.originalname}
            if not matches:
                test.add_marker(pytest.mark.slow)
            requested |= names
            matched |= matches
    if requested != matched:
        report.outcome = "failed"
        report.longrepr = f"slow_except() names unknown tests: {sorted(requested - matched)}"
    return report
