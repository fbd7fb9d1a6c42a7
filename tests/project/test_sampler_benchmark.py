"""Runs the batch sampler's benchmark on a small dataset."""

from __future__ import annotations

import pytest

from tests.support.docs import run_command


@pytest.mark.matrix
def test_report_has_a_row_for_each_world_size_and_for_weights() -> None:
    """The benchmark also checks each epoch's length, and the batch that follows a resume."""
    program = "from benchmarks.suites.sampler import report; print(report())"
    assert run_command(f"BENCHMARK_TINY=1 python -c '{program}'").count("| ours ") == 4


@pytest.mark.matrix
def test_seeding_report_has_a_row_for_each_batch_size() -> None:
    program = "from benchmarks.suites.seeding import report; print(report())"
    assert run_command(f"BENCHMARK_TINY=1 python -c '{program}'").count("x) ") == 3
