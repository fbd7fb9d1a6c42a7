"""Runs the wide benchmark with the smallest possible time budget."""

from __future__ import annotations

import platform
import shlex
import sys

import pytest

from tests.support.docs import run_command

needs_seccomp = pytest.mark.skipif(
    sys.platform != "linux" or platform.machine() not in ("x86_64", "aarch64"),
    reason="needs Linux on x86_64 or aarch64",
)


def run_benchmark(options: str) -> str:
    return run_command(f"BENCHMARK_TINY=1 python -m benchmarks.suites.wide --seconds 0 {options}")


@pytest.mark.slow
def test_every_row_agrees_with_its_rival() -> None:
    """The benchmark fails if the two sides of any row return different values."""
    output = run_benchmark("--ranks 2 --transport gloo")
    assert "Geometric mean of the 45 tuned ratios" in output
    assert "Trainer, BERT" in output
    assert "Longest pause" in output


@pytest.mark.slow
@needs_seccomp
def test_rivals_also_agree_with_linux_defaults() -> None:
    """In this column, the rivals use gloo's collectives for small tensors."""
    output = run_benchmark("all_reduce all_gather ClipLoss --transport defaults")
    assert "ratios with Linux's defaults" in output
    assert "tuned ratios" not in output


@pytest.mark.slow
@needs_seccomp
def test_linux_defaults_deny_remote_reads() -> None:
    program = """
import ctypes, errno, os
from benchmarks.suites.wide.yama import deny_remote_reads
deny_remote_reads()
ctypes.CDLL(None, use_errno=True).process_vm_readv(os.getpid(), *[None] * 5)
print(errno.errorcode[ctypes.get_errno()])
"""
    assert "EPERM" in run_command(f"python -c {shlex.quote(program)}")
