"""Runs the wide benchmark with the smallest possible time budget."""

from __future__ import annotations

import pytest

from tests.support.docs import run_command


@pytest.mark.slow
def test_every_row_agrees_with_its_rival() -> None:
    """The benchmark fails if the two sides of any row return different values."""
    options = "--ranks 2 --transport gloo --seconds 0"
    output = run_command(f"BENCHMARK_TINY=1 python -m benchmarks.suites.wide {options}")
    assert "Geometric mean" in output
    assert "Longest pause" in output
