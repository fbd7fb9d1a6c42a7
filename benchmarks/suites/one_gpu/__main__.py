"""Run some parts of the one_gpu suite and print their tables."""

from __future__ import annotations

import argparse
import os
import sys

import torch

from ...harness import GPU_VARIABLE, TINY_VARIABLE, PartlyFailedError
from .runner import PARTS, report


def main() -> None:
    """Run the parts given on the command line."""
    parser = argparse.ArgumentParser("python -m benchmarks.suites.one_gpu", description=__doc__)
    parser.add_argument("parts", nargs="*", choices=list(PARTS), help="default: all of them")
    parser.add_argument("--tiny", action="store_true", help="just check that the parts run")
    options = parser.parse_args()
    if torch.cuda.device_count() == 0:
        parser.error("no GPU is visible")

    os.environ[GPU_VARIABLE] = "1"
    if options.tiny:
        os.environ[TINY_VARIABLE] = "1"
    try:
        print(f"\n{report(options.parts)}")
    except PartlyFailedError as error:
        print(f"\n{error.report}")
        sys.exit("Some measurements failed.")


if __name__ == "__main__":
    main()
