"""Runs PyTorch's real CUDA build without a GPU, reporting races and mismatched NCCL calls. ::

    python -m tests.support.cuda_emulator torchrun --nproc-per-node 2 train.py

A preloaded library stands in for the CUDA runtime, the driver and NCCL. Everything above that layer
is PyTorch's own code. See docs/emulator.md for what the emulator can't detect.

``native/streams``       models streams as vector clocks and detects races
``native/runtime``       implements devices, memory, streams and events
``native/graphs``        captures and replays CUDA graphs
``native/nccl``          implements NCCL's API on top of ``native/communicator``
``native/operators``     runs ATen's CUDA operators using its CPU kernels to compute the values
``native/counters``      counts kernels and NCCL calls
``native/ledger``        tracks memory, NCCL connections and the bytes sent over them
``startup``              installs the emulated operators when a process imports torch

The emulator models how CUDA and NCCL really behave, so never loosen it just to make a test pass. If
you think a report isn't caused by this library, prove it with a test that reproduces the report
without the library. Some of the tests in ``test_emulator.py`` need torch 2.14 or newer.

Emulating other machines
------------------------

- ``CUDA_VISIBLE_DEVICES`` sets the number of devices, but not which ones they are. An empty value
  or ``-1`` hides them all. With ``CUDA_VISIBLE_DEVICES=0 make test-cuda``, the tests that need more
  than one GPU are skipped.
- With ``EMULATOR_CAPABILITY=90``, PyTorch sees H100s and picks its attention kernels accordingly.
- Two NCCL kernels might not fit on a real GPU together. With ``EMULATOR_SERIAL=1``, they run one at
  a time.
- Memory is unlimited until you call :func:`leave_free`. Running out then makes PyTorch raise
  ``OutOfMemoryError`` and NCCL fail to connect.

Streams and memory
------------------

- Unsynchronized accesses from two streams are reported as a race, even if they happened to run in
  the right order. This includes memory that the allocator reuses or NCCL holds, overlapping NCCL
  buffers, and pinned memory that the host modifies during a copy. The detector errs toward false
  positives by assuming that an operator accesses every element of every argument.
- Undefined values read as NaN: new memory, a non-blocking copy to the host before you synchronize,
  and NCCL's results after a mismatch or an abort.
- Host syncs (``item()``, blocking copies and data-dependent shapes) are counted, except inside
  libraries such as cuSOLVER.

NCCL
----

- Messages are matched in order, and sends always block. Different sizes, different collective
  arguments and unmatched calls are reported. The order in which NCCL's kernels process a batch's
  messages isn't modeled.
- Creating a communicator requires all ranks, each on a different device or with a different
  ``NCCL_HOSTID``. Processes with the same ``NCCL_HOSTID`` share a node.
- The host blocks on the first message between two ranks, and on the first collective of each kind.
  A batch connects its new peers together, so none can continue until all have posted their
  messages. Real NCCL blocks on each new algorithm, which can also depend on the message size.
- Destroying a communicator waits for the node's other ranks, even if they've exited or aborted, as
  it does since NCCL 2.31.
- Aborting a communicator frees its memory, which waits for the other communicators' kernels.
- :func:`communicators` estimates the connections' traffic and memory, but leaves out the cost of
  creating a communicator.
- Sums run in rank order and round after every hop, whereas real NVLS can accumulate fp16 and bf16
  in float32. A max or min is only NaN if the value is NaN on all ranks.

CUDA graphs
-----------

- A capture only records operators, copies and NCCL calls. Each replay runs them on the same
  addresses, with new random numbers, and reports races.
- A capture fails if it synchronizes, copies pageable memory, waits for uncaptured work or leaves a
  stream unjoined.

cuDNN
-----

- PyTorch selects cuDNN as usual for batch norm, RNNs, ``grid_sample`` and attention, but references
  compute the values. Convolutions go straight to the CPU kernel, and the CTC loss isn't emulated.
- Attention rejects misaligned tensors, and its backward pass supports fewer head sizes than its
  forward pass. If a test reports a cuDNN version before 9.26, an unmasked tile with 64 modulo 128
  keys can get a NaN query gradient.
- RNNs have their own dropout state, which PyTorch only reseeds after the GPU's generator is seeded
  or restored. The masks come from a CPU generator. Under autocast, the emulated RNNs fail with an
  out-of-memory error.
"""

from __future__ import annotations

import ctypes
import os
from collections import Counter
from pathlib import Path
from typing import NamedTuple

BUILD_VARIABLE = "EMULATOR_BUILD"  # The directory containing the compiled libraries.
DIRECTORY_VARIABLE = "EMULATOR_DIR"  # Where a job's processes share messages and reports.
SERIAL_VARIABLE = "EMULATOR_SERIAL"  # If "1", each device runs only one NCCL kernel at a time.
# NCCL treats processes with different values of this variable as separate machines, so they can use
# the same device, and a job can have any number of ranks.
MACHINE_VARIABLE = "NCCL_HOSTID"
CAPABILITY_VARIABLE = "EMULATOR_CAPABILITY"  # Set it to "90" for H100s, before CUDA is initialized.

IS_ACTIVE = BUILD_VARIABLE in os.environ


class Communicator(NamedTuple):
    """An NCCL communicator's cost on this rank. Memory and traffic are modeled, not measured.

    Args:
        size: The number of ranks.
        has_ring: Whether the ring is connected, which happens on the first collective.
        send_peers: The number of peers that this rank has a send connection to.
        receive_peers: The number of peers that this rank has a receive connection from.
        memory: The memory used by the connections, in bytes. This is outside PyTorch's allocator.
            Buffer sizes are based on NCCL 2.30 on a single node with eight H100s, regardless of the
            number of ranks.
        bytes_moved: The number of bytes this rank has sent to others, assuming NCCL uses its ring
            algorithms. With ``n`` ranks, an all-gather or reduce-scatter counts ``(n - 1) / n`` of
            the full buffer, and an all-reduce counts twice that. A broadcast or reduce counts the
            full buffer on every rank. All-to-all, gather and scatter count their individual
            messages.
    """

    size: int
    has_ring: bool
    send_peers: int
    receive_peers: int
    memory: int
    bytes_moved: int


def read_reports(directory: Path) -> list[str]:
    """Return a finished job's reports, including unmatched NCCL calls, with duplicates merged."""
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
    """Return this process's live communicators, in creation order."""
    fields = (ctypes.c_int64 * len(Communicator._fields))()
    found: list[Communicator] = []
    while ctypes.CDLL(None).emulator_communicator(len(found), fields):
        size, has_ring, *counts = fields
        found.append(Communicator(size, bool(has_ring), *counts))
    return found


def leave_free(nbytes: int) -> None:
    """Let PyTorch's allocator and NCCL allocate only ``nbytes`` more on the current device.

    Blocks cached by PyTorch count as used. Any memory that's freed later becomes available again.
    """
    ctypes.CDLL(None).emulator_leave_free(ctypes.c_int64(nbytes))
