"""Runs every fault under CUDA, and on one of the CPU transports. ``make faults`` runs on both."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from .harness import ACCELERATOR
from .table import FAULTS

Problems = dict[tuple[str, str], list[str]]  # The keys are the name of a fault and its transport.


def cases() -> Iterator[object]:
    for position, fault in enumerate(FAULTS):
        on_cpu = [transport for transport in fault.transports if transport != ACCELERATOR]
        if on_cpu:
            yield fault.name, on_cpu[position % len(on_cpu)]
        if ACCELERATOR in fault.transports:
            marks = [pytest.mark.accelerator, pytest.mark.emulator]
            yield pytest.param(fault.name, ACCELERATOR, marks=marks)


@pytest.fixture(scope="module")
def problems(request: pytest.FixtureRequest) -> Problems:
    """Run the faults of all selected tests in one subprocess, and return their problems."""
    selected = [
        (item.callspec.params["name"], item.callspec.params["transport"])
        for item in request.session.items
        if isinstance(item, pytest.Function) and item.function is test_fault_has_expected_outcome
    ]
    output = subprocess.check_output(
        [sys.executable, "-m", "tests.faults", "--pytest"],
        input=json.dumps(selected),
        cwd=Path(__file__).parents[2],
        text=True,
    )
    runs = map(json.loads, output.splitlines())
    return {(name, transport): found for name, transport, found in runs}


@pytest.mark.slow_except(
    "no fault-same host",
    "skipped call-same host",
    "larger tensor-gloo",
    "SIGKILL-same host",
    "uncaught exception-gloo",
    "Ctrl-C-same host",
)
@pytest.mark.xdist_group("faults")  # One worker runs the fixture for all of them.
@pytest.mark.skipif(sys.platform != "linux", reason="requires /proc")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("name", "transport"), list(cases()))
def test_fault_has_expected_outcome(name: str, transport: str, problems: Problems) -> None:
    if found := problems[name, transport]:
        pytest.fail("\n".join([f"{name} ({transport}):", *found]), pytrace=False)
