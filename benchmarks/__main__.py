"""Run the benchmarks, and update benchmarks/README.md or, on GPUs, write a report.

Each part is a module with a ``report()`` function that returns Markdown. Timings are reported but
never asserted, because they depend on the load of the machine.
"""

from __future__ import annotations

import argparse
import os
import platform
import sys
import time
import traceback
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

import torch

from .harness import GPU_VARIABLE, RESULTS, TINY_VARIABLE, NotMeasuredError
from .machine import describe_gpu_machine

# "latency" times an emulated network between emulated hosts, so GPUs would add nothing to it.
GPU_PARTS = ["exchange", "halos", "losses", "context", "domain", "safeguards"]
# The first two parts fork this process, so they must run before it starts any threads.
TIMED_PARTS = ["latency", "large_jobs", "step", "jitter", "functional", *GPU_PARTS]
TIMED_PARTS += ["open_clip", "gradient_cache", "samples"]
COUNTED_PARTS = ["bytecodes", "scale", "host"]  # Their results do not depend on the machine.


def main() -> None:
    """Run the parts that are named on the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument(
        "parts",
        nargs="*",
        help=f"any of {TIMED_PARTS}, which are the default, or of {COUNTED_PARTS}",
    )
    parser.add_argument(
        "--gpu-report",
        type=Path,
        metavar="FILE",
        help=f"run {GPU_PARTS} on the visible GPUs, and write their tables to this file",
    )
    parser.add_argument(
        "--tiny",
        action="store_true",
        help="with --gpu-report, use sizes that only show whether the benchmarks run",
    )
    options = parser.parse_args()

    if options.gpu_report is None:
        if options.tiny:
            parser.error("--tiny needs --gpu-report, because its results must not reach the docs")
        check_parts(parser, options.parts, known=TIMED_PARTS + COUNTED_PARTS)
        update_docs(options.parts or TIMED_PARTS)
        return

    check_parts(parser, options.parts, known=GPU_PARTS)
    if torch.cuda.device_count() == 0:
        parser.error("no GPU is visible; `make bench` runs on CPUs")
    os.environ[GPU_VARIABLE] = "1"
    if options.tiny:
        os.environ[TINY_VARIABLE] = "1"
    failed = write_gpu_report(options.parts or GPU_PARTS, options.gpu_report)
    if failed:
        sys.exit(f"These parts failed, and the report has their errors: {', '.join(failed)}")


def check_parts(
    parser: argparse.ArgumentParser, parts: Sequence[str], known: Sequence[str]
) -> None:
    """Exit with a usage message if a part is not known."""
    unknown = set(parts) - set(known)
    if unknown:
        parser.error(f"expected parts from {known}, got {sorted(unknown)}")


def run_part(part: str) -> str:
    """Run a part, and print and return its Markdown."""
    print(f"Running {part} ...", flush=True)
    start = time.monotonic()
    module = import_module(f"benchmarks.suites.{part}")
    text: str = module.report().strip()
    seconds = time.monotonic() - start
    print(f"\n{text}\n\nFinished {part} after {seconds:.0f} s.\n", flush=True)
    return text


def update_docs(parts: Sequence[str]) -> None:
    """Run the parts, and replace their sections in benchmarks/README.md."""
    machine = f"{platform.system()} {platform.machine()} with {os.cpu_count()} CPU cores"
    for part in parts:
        try:
            text = run_part(part)
        except NotMeasuredError as error:
            print(f"Skipped {part}: {error}\n")
            continue
        if part in TIMED_PARTS:
            text += f"\n\nMeasured on {machine} and torch {torch.__version__}."
        replace_section(part, text)
        print("Updated benchmarks/README.md.\n")


def replace_section(part: str, text: str) -> None:
    """Replace the text between the two markers of a part in benchmarks/README.md."""
    begin = f"<!-- begin {part} -->"
    end = f"<!-- end {part} -->"
    before, rest = RESULTS.read_text(encoding="utf-8").split(begin)
    _, after = rest.split(end)
    RESULTS.write_text(f"{before}{begin}\n\n{text}\n\n{end}{after}", encoding="utf-8")


def write_gpu_report(parts: Sequence[str], file: Path) -> list[str]:
    """Run the parts on GPUs, write one page with their results, and return those that failed."""
    sections = ["# Benchmarks of torch-collectives on GPUs", describe_gpu_machine()]
    failed = []
    for part in parts:
        try:
            text = run_part(part)
        except NotMeasuredError as error:
            text = f"Skipped, because {error}."
        except Exception:  # noqa: BLE001 - An error is a result too, and other parts may still run.
            text = f"Failed.\n\n```text\n{traceback.format_exc()}```"
            print(text, file=sys.stderr)
            failed.append(part)
        sections.append(f"## {part}\n\n{text}")
        # The file is written after each part, so that it survives a hang in a later one.
        file.write_text("\n\n".join(sections) + "\n", encoding="utf-8")
    print(f"Wrote {file}. Please attach it to an issue.")
    return failed


if __name__ == "__main__":
    main()
