"""Runs every fault on one transport, in rotation. ``make faults`` runs all combinations."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fake_accelerator import build

from .harness import ACCELERATOR
from .table import FAULTS


def cases() -> list[tuple[str, str]]:
    unavailable = ACCELERATOR if build.missing_requirement() else None
    chosen = []
    for position, fault in enumerate(FAULTS):
        transports = [transport for transport in fault.transports if transport != unavailable]
        chosen.append((fault.name, transports[position % len(transports)]))
    return chosen


@pytest.fixture(scope="module")
def problems(request: pytest.FixtureRequest) -> dict[str, list[str]]:
    """Run the faults of all selected tests in one subprocess, and return their problems by name."""
    selected = [
        (item.callspec.params["name"], item.callspec.params["transport"])
        for item in request.session.items
        if isinstance(item, pytest.Function) and item.function is test_fault_has_expected_outcome
    ]
    if any(transport == ACCELERATOR for _, transport in selected):
        build.build()
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.faults", "--pytest"],
        input=json.dumps(selected),
        cwd=Path(__file__).parents[2],
        text=True,
    )
    return dict(map(json.loads, output.splitlines()))


@pytest.mark.xdist_group("faults")  # One worker runs the fixture for all of them.
@pytest.mark.skipif(sys.platform != "linux", reason="requires /proc")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("name", "transport"), cases())
def test_fault_has_expected_outcome(
    name: str, transport: str, problems: dict[str, list[str]]
) -> None:
    if problems[name]:
        pytest.fail("\n".join([f"{name} ({transport}):", *problems[name]]), pytrace=False)
