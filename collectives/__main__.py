"""The ``python -m collectives`` command line: diagnostics for startup, failures and speed."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from .engine.flight_recorder import load, report
from .errors import ArgumentError, ContextError
from .tools.bench import measure_pairs
from .tools.doctor import run_doctor
from .tools.timeline import write_timeline


def main() -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m collectives", description="Neighbor exchange for PyTorch."
    )
    commands = parser.add_subparsers(dest="command", required=True)
    doctor = commands.add_parser(
        "doctor",
        help="diagnose startup and connectivity problems; to check a whole job, run it under the"
        " launcher: torchrun --nproc-per-node 2 -m collectives doctor",
    )
    bench = commands.add_parser(
        "bench",
        help="measure latency and bandwidth between each pair of ranks; also runs under a launcher",
    )
    for command in (doctor, bench):
        command.add_argument(
            "--timeout", type=float, default=30.0, metavar="S", help="seconds to wait for peers"
        )
    record = commands.add_parser("flight-record", help="show each rank's state at a failure")
    timeline = commands.add_parser(
        "timeline",
        help="plot each rank's compute, wait and transfer times from flight records; writes"
        " timeline.png and timeline.json (for https://ui.perfetto.dev) to the working directory",
    )
    for command in (record, timeline):
        command.add_argument(
            "folder",
            type=Path,
            nargs="?",
            help="directory with the flight records of all ranks (default: this host's records)",
        )
    args = parser.parse_args()
    if args.command == "doctor":
        run_doctor(args.timeout)
    if args.command == "bench":
        run_doctor(args.timeout, measure_pairs)
    try:
        records = load(args.folder)
        if args.command == "flight-record":
            sys.stdout.write(report(records) + "\n")
        else:
            for path in write_timeline(records, Path()):
                sys.stdout.write(f"{path}\n")
    except (ArgumentError, ContextError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
