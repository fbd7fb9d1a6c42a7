"""Run the fault-injection tests and print a report: on CPUs, or under the CUDA emulator."""

from __future__ import annotations

import argparse
import json
import math
import sys
import time

from tests.support import cuda_emulator, thresholds

from .exit_scenarios import EXIT_SCENARIOS
from .harness import ACCELERATOR, CPU_TRANSPORTS, Fault, run_faults
from .table import FAULTS


def run_for_pytest() -> None:
    """Read (name, transport) pairs from stdin, and print each run's failed checks as JSON."""
    by_name = {fault.name: fault for fault in (*FAULTS, *EXIT_SCENARIOS)}
    cases = [(by_name[name], transport) for name, transport in json.load(sys.stdin)]
    for run in run_faults(cases, quick=True):
        print(json.dumps([run.fault.name, run.transport, run.problems()]), flush=True)


def print_report(faults: list[Fault], transports: list[str], *, quick: bool) -> bool:
    """Run the faults, print one line for each, and return whether all passed."""
    cases = [(fault, t) for t in transports for fault in faults if t in fault.transports]
    passed, start = 0, time.monotonic()
    for run in run_faults(cases, quick=quick):
        problems = run.problems()
        passed += not problems
        outcomes = [run.fault.expected, *run.fault.expectations.values()]
        errors = next((outcome.errors for outcome in outcomes if outcome.errors), ())
        expected = " or ".join(error.__name__ for error in errors) or "no error"
        latency = "" if math.isnan(run.latency()) else f"{run.latency():.2f} s"
        verdict = "FAILED" if problems else "ok"
        line = f"{run.fault.name:<58}{run.transport:<18}{expected:<33}{latency:>7}  {verdict}"
        print(line, *problems, sep="\n    ", flush=True)
    for fault in faults:
        for transport, reason in fault.not_applicable.items():
            if transport in transports:
                print(f"Not applicable: {fault.name} ({transport}). {reason}")
    print(f"{passed} of {len(cases)} passed in {time.monotonic() - start:.0f} s")
    return passed == len(cases) > 0


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.faults", description=__doc__)
    parser.add_argument("words", nargs="*", help="run faults whose names contain any of these")
    parser.add_argument("--quick", action="store_true", help="use the same checks as pytest")
    parser.add_argument("--pytest", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    thresholds.apply_if_active()
    faults = [f for f in FAULTS if any(word in f.name for word in options.words or [""])]
    transports = [ACCELERATOR] if cuda_emulator.IS_ACTIVE else list(CPU_TRANSPORTS)
    if options.pytest:
        run_for_pytest()
    elif not print_report(faults, transports, quick=options.quick):
        sys.exit(1)


if __name__ == "__main__":
    main()
