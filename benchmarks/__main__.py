"""Run the benchmarks and update benchmarks/README.md. On GPUs, write a separate report instead.

Each suite is a module with a ``report()`` function that returns Markdown. Timings are reported but
never asserted, because they depend on the load of the machine.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
import traceback
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

import torch

from .harness import GPU_VARIABLE, RESULTS, TINY_VARIABLE, NotMeasuredError, PartlyFailedError
from .machine import describe_cpu_machine, describe_gpu_machine

# "latency" measures an emulated network between emulated nodes, so there's no point in running it
# on GPUs.
CPU_OR_GPU_SUITES = ["exchange", "halos", "losses", "context", "domain", "safeguards"]
# The GPU-only suites are first, because they give complete results with a single GPU.
GPU_SUITES = ["one_gpu", "gpu_calls", *CPU_OR_GPU_SUITES]
# The first two suites fork this process, so they must run before it starts any threads.
TIMED_SUITES = ["latency", "large_jobs", "step", "jitter", "functional", *CPU_OR_GPU_SUITES]
TIMED_SUITES += ["open_clip", "gradient_cache", "samples", "sampler", "seeding", "wide"]
# These results do not depend on the machine.
COUNTED_SUITES = ["bytecodes", "scale", "host", "resuming"]


def main() -> None:
    """Run the suites given on the command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument(
        "suites",
        nargs="*",
        help=f"timed suites to run from {TIMED_SUITES} (default: all of them), or counted suites"
        f" from {COUNTED_SUITES}",
    )
    parser.add_argument(
        "--gpu-report",
        type=Path,
        metavar="FILE",
        help=f"run {GPU_SUITES} on the visible GPUs and write the results to this file",
    )
    parser.add_argument(
        "--tiny",
        action="store_true",
        help="with --gpu-report, use tiny sizes just to check that the benchmarks run",
    )
    options = parser.parse_args()

    if options.gpu_report is None:
        if options.tiny:
            parser.error(
                "--tiny requires --gpu-report, so that its results don't end up in the docs"
            )
        check_suites(parser, options.suites, known=TIMED_SUITES + COUNTED_SUITES)
        update_docs(options.suites or TIMED_SUITES)
        return

    check_suites(parser, options.suites, known=GPU_SUITES)
    if torch.cuda.device_count() == 0:
        parser.error("no GPU is visible. To run the benchmarks on CPU, use `make bench`.")
    os.environ[GPU_VARIABLE] = "1"
    if options.tiny:
        os.environ[TINY_VARIABLE] = "1"
    failed = write_gpu_report(options.suites or GPU_SUITES, options.gpu_report)
    if failed:
        sys.exit(f"These suites failed (see the report for the errors): {', '.join(failed)}")


def check_suites(
    parser: argparse.ArgumentParser, suites: Sequence[str], known: Sequence[str]
) -> None:
    """Exit with a usage message if any of the suites is unknown."""
    unknown = set(suites) - set(known)
    if unknown:
        parser.error(f"expected suites from {known}, got {sorted(unknown)}")


def run_suite(suite: str) -> str:
    """Run a suite, print its Markdown and return it."""
    print(f"Running {suite} ...", flush=True)
    start = time.monotonic()
    module = import_module(f"benchmarks.suites.{suite}")
    text: str = module.report().strip()
    seconds = time.monotonic() - start
    print(f"\n{text}\n\nFinished {suite} in {seconds:.0f} s.\n", flush=True)
    return text


def update_docs(suites: Sequence[str]) -> None:
    """Run the suites and update their sections in benchmarks/README.md."""
    for suite in suites:
        try:
            text = run_suite(suite)
        except NotMeasuredError as error:
            print(f"Skipped {suite}: {error}\n")
            continue
        text += f"\n\nFrom `make bench ARGS={suite}` on {describe_cpu_machine()}."
        replace_section(suite, text)
        print("Updated benchmarks/README.md.\n")


def replace_section(suite: str, text: str) -> None:
    """Replace the text between a suite's begin and end markers in benchmarks/README.md."""
    begin = f"<!-- begin {suite} -->"
    end = f"<!-- end {suite} -->"
    before, rest = RESULTS.read_text(encoding="utf-8").split(begin)
    _, after = rest.split(end)
    RESULTS.write_text(f"{before}{begin}\n\n{text}\n\n{end}{after}", encoding="utf-8")


def write_gpu_report(suites: Sequence[str], file: Path) -> list[str]:
    """Run the suites on GPUs, write the results to ``file`` and return the suites that failed."""
    sections = ["# Benchmarks of torch-collectives on GPUs", describe_gpu_machine()]
    failed = []
    for suite in suites:
        try:
            text = run_suite(suite)
        except NotMeasuredError as error:
            text = f"Skipped because {error}."
        except PartlyFailedError as error:
            text = error.report
            print(f"\n{text}\n", flush=True)
            failed.append(suite)
        except Exception:  # noqa: BLE001 - An error is a result too, and other suites may still run.
            text = f"Failed.\n\n```text\n{traceback.format_exc()}```"
            print(text, file=sys.stderr)
            failed.append(suite)
        sections.append(f"## {suite}\n\n{text}")
        # Write the file after every suite, so that the results aren't lost if a later suite hangs.
        file.write_text("\n\n".join(sections) + "\n", encoding="utf-8")
    print(f"Wrote {file}. Please attach it to an issue.")
    return failed


if __name__ == "__main__":
    main()
