"""Runs torch's real CUDA build without a GPU, and reports races and mismatched NCCL calls. ::

    python -m tests.support.cuda_emulator torchrun --nproc-per-node 2 train.py

A preloaded library stands in for the CUDA runtime, the driver and NCCL. Everything above it is
torch's own code. docs/maintaining.md lists what this can and cannot show.

``native/streams``       streams as vector clocks, and the race detector
``native/runtime``       devices, memory, streams and events
``native/graphs``        the capture and replay of CUDA graphs
``native/nccl``          NCCL's API, on top of ``native/communicator``
``native/operators``     runs ATen's CUDA operators with the values of its CPU kernels
``native/counters``      counts kernels and NCCL calls
``startup``              installs those operators when a process imports torch

The emulator describes CUDA and NCCL, so it must never be relaxed to make a test pass. If a report
is not caused by this library, show that with a test that reproduces it without the library.
"""

from __future__ import annotations

import ctypes
import os
from collections import Counter
from pathlib import Path

BUILD_VARIABLE = "EMULATOR_BUILD"  # The directory of the compiled libraries.
DIRECTORY_VARIABLE = "EMULATOR_DIR"  # The processes of a job share their messages and reports here.
SERIAL_VARIABLE = "EMULATOR_SERIAL"  # With "1", a device runs only one NCCL kernel at a time.
# Processes with different numbers here have different GPUs, so a job may have any number of ranks.
MACHINE_VARIABLE = "EMULATOR_MACHINE"

IS_ACTIVE = BUILD_VARIABLE in os.environ


def read_reports(directory: Path) -> list[str]:
    """Return the distinct reports of a job that has ended, including unmatched NCCL calls."""
    file = directory / "reports"
    reports = file.read_text().splitlines() if file.exists() else []
    reports += sorted(f"unmatched: {link.readlink()}" for link in directory.glob("*.unmatched"))
    return [text if n == 1 else f"{text} ({n} times)" for text, n in Counter(reports).items()]


def count_host_syncs() -> int:
    """Return how many times this process has waited for a device."""
    return int(ctypes.CDLL(None).emulator_host_syncs())


def count_kernels() -> int:
    """Return how many kernels, cuBLAS calls, copies and memsets this process has launched."""
    return int(ctypes.CDLL(None).emulator_kernels())


def count_nccl_calls() -> int:
    """Return how many collectives and batches of messages this process has launched."""
    return int(ctypes.CDLL(None).emulator_nccl_calls())
