"""Run the benchmarks and update the tables and plots of docs/performance.md.

Each part is a module with a ``report()`` function that returns Markdown. Timings are reported but
never asserted, because they depend on the load of the machine.
"""

from __future__ import annotations

import argparse
import os
import platform
import time
from importlib import import_module

import torch

from .harness import DOCS, NotMeasuredError

# "latency" comes first, because it forks this process, which must not have started threads.
TIMED_PARTS = ["latency", "exchange", "losses", "context", "domain", "safeguards"]
PARTS = [*TIMED_PARTS, "scale"]  # The message counts of "scale" do not depend on the machine.


def main() -> None:
    """Run the parts that are named on the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("parts", nargs="*", help=f"any of {PARTS}; by default, all but scale")
    parts = parser.parse_args().parts or TIMED_PARTS
    if unknown := set(parts) - set(PARTS):
        parser.error(f"expected parts from {PARTS}, got {sorted(unknown)}")
    machine = f"{platform.system()} {platform.machine()} with {os.cpu_count()} CPU cores"
    for part in parts:
        print(f"Running {part} ...", flush=True)
        start = time.monotonic()
        try:
            text = import_module(f"benchmarks.{part}").report().strip()
        except NotMeasuredError as error:
            print(f"Skipped {part}: {error}\n")
            continue
        if part in TIMED_PARTS:
            text += f"\n\nMeasured on {machine} and torch {torch.__version__}."
        replace_section(part, text)
        print(f"\n{text}\n\nUpdated docs/performance.md after {time.monotonic() - start:.0f} s.\n")


def replace_section(part: str, text: str) -> None:
    """Replace the text between the two markers of a part in docs/performance.md."""
    page = DOCS / "performance.md"
    begin = f"<!-- begin {part} -->"
    end = f"<!-- end {part} -->"
    before, rest = page.read_text(encoding="utf-8").split(begin)
    _, after = rest.split(end)
    page.write_text(f"{before}{begin}\n\n{text}\n\n{end}{after}", encoding="utf-8")


if __name__ == "__main__":
    main()
