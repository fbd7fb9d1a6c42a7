"""Speeds up forking a process that has imported torch."""

from __future__ import annotations

import atexit
import ctypes
import gc
import os
import sys
from pathlib import Path

_MADV_COLLAPSE = 25


def freeze_until_exit() -> None:
    """Hide all current objects from the garbage collector until this process exits.

    Frozen objects are never freed, so Triton's bindings would print a long list of leaks at exit.
    Forks stay frozen, because freeing everything takes each of them two seconds, and their output
    only goes to a log.
    """
    pid = os.getpid()

    def unfreeze() -> None:
        if os.getpid() == pid:
            gc.unfreeze()

    gc.freeze()
    atexit.register(unfreeze)


def move_heap_to_huge_pages() -> None:
    """Move the memory that this process has allocated so far to huge pages, if Linux allows it.

    Forking copies one page table entry per page, and exiting frees them again. A 500 MB heap needs
    128,000 entries with 4 KB pages, but only 250 with 2 MB pages. This call takes about a second
    and halves the cost of a short-lived fork. It has no effect before Linux 6.1.
    """
    if sys.platform != "linux":
        return
    libc = ctypes.CDLL(None)
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, permissions, _offset, _device, _inode, *name = line.split()
        is_heap = permissions == "rw-p" and name in ([], ["[heap]"])
        if is_heap:
            start, end = (int(address, 16) for address in addresses.split("-"))
            libc.madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MADV_COLLAPSE)
