"""``python -m collectives``: commands for what does not start, has failed, or takes too long."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from .engine.flight_recorder import load, report
from .errors import ArgumentError, ContextError
from .tools.bench import measure_pairs
from .tools.doctor import examine
from .tools.timeline import write_timeline


def main() -> int:
    """Run the command line; return the exit status: 1 where something is wrong."""
    parser = argparse.ArgumentParser(
        prog="python -m collectives", description="Neighbor exchange for PyTorch."
    )
    commands = parser.add_subparsers(dest="command", required=True)
    doctor = commands.add_parser(
        "doctor",
        help="say what keeps ranks from starting or exchanging, and what to do; under a launcher"
        " for all ranks: torchrun --nproc-per-node 2 -m collectives doctor",
    )
    bench = commands.add_parser(
        "bench",
        help="measure latency and bandwidth between each pair of ranks; under a launcher too",
    )
    for command in (doctor, bench):
        command.add_argument(
            "--timeout", type=float, default=30.0, metavar="S", help="seconds to wait for others"
        )
    record = commands.add_parser("flight-record", help="say who was where when an exchange failed")
    timeline = commands.add_parser(
        "timeline",
        help="draw what each rank sent, waited for and computed, from the files of"
        " exchange.flight_record().save(folder) or of a failure; writes timeline.png and"
        " timeline.json, for https://ui.perfetto.dev, into the working directory",
    )
    for command in (record, timeline):
        command.add_argument(
            "folder",
            type=Path,
            nargs="?",
            help="with the files of all hosts; default: of this host",
        )
    chosen = parser.parse_args()
    if chosen.command == "doctor":
        examine(chosen.timeout)
    if chosen.command == "bench":
        examine(chosen.timeout, measure_pairs)
    try:
        records = load(chosen.folder)
        if chosen.command == "flight-record":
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
