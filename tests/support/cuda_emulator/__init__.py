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
``native/ledger``        counts memory, NCCL's connections and the bytes that they move
``startup``              installs those operators when a process imports torch

The emulator describes CUDA and NCCL, so it must never be relaxed to make a test pass. If a report
is not caused by this library, show that with a test that reproduces it without the library.
"""

from __future__ import annotations

import ctypes
import os
from collections import Counter
from pathlib import Path
from typing import NamedTuple

BUILD_VARIABLE = "EMULATOR_BUILD"  # The directory of the compiled libraries.
DIRECTORY_VARIABLE = "EMULATOR_DIR"  # The processes of a job share their messages and reports here.
SERIAL_VARIABLE = "EMULATOR_SERIAL"  # With "1", a device runs only one NCCL kernel at a time.
# Processes with different numbers here have different GPUs, so a job may have any number of ranks.
MACHINE_VARIABLE = "EMULATOR_MACHINE"

IS_ACTIVE = BUILD_VARIABLE in os.environ


class Communicator(NamedTuple):
    """What an NCCL communicator costs this rank. Its memory and its traffic are only modeled.

    Args:
        size: The number of ranks.
        has_ring: Whether a collective has connected it.
        send_peers: The number of other ranks that are connected for sending.
        receive_peers: The number of other ranks that are connected for receiving.
        memory: The bytes of its connections, which are outside of torch's allocator. The sizes are
            those of NCCL 2.30 inside one node of eight H100s, whatever the number of ranks.
        bytes_moved: The bytes that this rank has sent to others, if NCCL uses its ring algorithms.
            With ``n`` ranks, an all-gather or a reduce-scatter counts ``(n - 1) / n`` of the whole
            buffer, and an all-reduce twice that. A broadcast or a reduce counts the buffer on every
            rank. An all-to-all, a gather and a scatter count as their messages.
    """

    size: int
    has_ring: bool
    send_peers: int
    receive_peers: int
    memory: int
    bytes_moved: int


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


def communicators() -> list[Communicator]:
    """Return the live communicators of this process, in the order of their creation."""
    fields = (ctypes.c_int64 * len(Communicator._fields))()
    found: list[Communicator] = []
    while ctypes.CDLL(None).emulator_communicator(len(found), fields):
        size, has_ring, *counts = fields
        found.append(Communicator(size, bool(has_ring), *counts))
    return found


def leave_free(nbytes: int) -> None:
    """Let torch's allocator and NCCL take only ``nbytes`` more of the current device's memory.

    The blocks that torch has cached count as taken. Memory that is freed later can be taken again.
    """
    ctypes.CDLL(None).emulator_leave_free(ctypes.c_int64(nbytes))
