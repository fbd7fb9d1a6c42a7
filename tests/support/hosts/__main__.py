"""Run a script on emulated nodes.

If the ``launcher`` argument is omitted, only check that this machine can emulate nodes.
"""

from __future__ import annotations

import argparse
import signal
import sys
from pathlib import Path

from . import Cluster, Job, missing_requirement


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.support.hosts",
        description=__doc__,
        epilog="Example: %(prog)s --delay-ms 25 torchrun -m collectives doctor",
    )
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--ranks-per-node", type=int, default=1)
    parser.add_argument("--delay-ms", type=float, help="the one-way delay")
    parser.add_argument("--megabits", type=float, help="the bandwidth per interface")
    parser.add_argument("--loss-percent", type=float)
    parser.add_argument("--ipv6", action="store_true")
    parser.add_argument(
        "--own-address", help="the address each node's hostname resolves to locally"
    )
    parser.add_argument("--timeout", type=float, default=300, help="in seconds")
    parser.add_argument("launcher", nargs="?", choices=["torchrun", "lightning", "ranks"])
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    return parser.parse_args()


def launch(cluster: Cluster, options: argparse.Namespace) -> Job:
    arguments = list(options.arguments)
    for index, argument in enumerate(arguments):
        if argument.endswith(".py"):  # The nodes use a different working directory.
            arguments[index] = Path(argument).resolve()
    if options.launcher == "lightning":
        return cluster.lightning(arguments)
    if options.launcher == "torchrun":
        return cluster.torchrun(arguments, options.ranks_per_node)
    return cluster.ranks(arguments, options.ranks_per_node)


def main() -> int:
    options = parse_options()
    if reason := missing_requirement():
        sys.exit(reason)
    if options.launcher is None:
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Also clean up under `timeout`.
    with Cluster(
        options.hosts,
        ipv6=options.ipv6,
        own_address=options.own_address,
        delay_ms=options.delay_ms,
    ) as cluster:
        if options.megabits:
            cluster.set_bandwidth(options.megabits)
        if options.loss_percent:
            cluster.set_loss(options.loss_percent)
        job = launch(cluster, options)
        codes = job.wait(options.timeout)
        print(job.report())
    return int(set(codes) != {0})


if __name__ == "__main__":
    sys.exit(main())
