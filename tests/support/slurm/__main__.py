"""Starts a SLURM cluster and runs a shell command on its login node."""

from __future__ import annotations

import argparse
import sys

from . import Cluster


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.support.slurm", description=__doc__)
    parser.add_argument("command", nargs="?", default="srun --version")
    command = parser.parse_args().command
    try:
        with Cluster() as cluster:
            print(cluster.run(command), end="")
    except RuntimeError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
