"""A caching allocator for large receive buffers on the CPU."""

from __future__ import annotations

import math
import mmap
import sys
import weakref
from collections.abc import Sequence
from contextlib import suppress

import torch

LARGE = 2**20  # bytes; for smaller tensors torch.empty is as fast
_MOST_KEPT = 2**28  # bytes
_kept: list[mmap.mmap] = []  # blocks of tensors that are gone


def allocate(size: Sequence[int], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Do what ``torch.empty`` does; large tensors on the CPU get the memory of earlier ones.

    New memory is cleared by Linux at the first write, which takes as long as copying the data. So
    up to 256 MiB of such memory stay with the process.
    """
    nbytes = math.prod(size) * dtype.itemsize
    if nbytes < LARGE or device.type != "cpu" or sys.platform != "linux":
        return torch.empty(size=size, dtype=dtype, device=device)
    with suppress(OSError):  # too little memory
        block = _find_block(nbytes)
        view = memoryview(block)[:nbytes]  # torch drops it when no tensor uses the memory any more
        weakref.finalize(view, _keep, block).atexit = False
        return torch.frombuffer(view, dtype=dtype).view(size).data
    _kept.clear()  # torch may need their memory
    return torch.empty(size=size, dtype=dtype, device=device)


def _find_block(nbytes: int) -> mmap.mmap:
    for block in reversed(tuple(_kept)):  # the last one may still be in the processor's cache
        if nbytes <= len(block) <= 1.25 * nbytes:
            with suppress(ValueError):  # another thread was faster
                _kept.remove(block)
                return block
    return mmap.mmap(-1, nbytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)


def _keep(block: mmap.mmap) -> None:
    _kept.append(block)
    while sum(map(len, _kept)) > _MOST_KEPT:
        del _kept[:1]
