"""Gives access to a CPU tensor's bytes by slicing a view of the entire address space.

An exchange copies each small tensor into an envelope and back out, so it needs two views per
tensor. The plain ways to get one are too slow. On two ranks, shifting a list of 64 small tensors
takes 10% longer with a ctypes array per tensor, 15% longer with ``ctypes.memoryview_at``, and twice
as long with ``Tensor.numpy()``. The first two are no safer, since they also take a raw address.

We could delete this file if ``Tensor`` supported Python's buffer protocol, so that
``memoryview(tensor)`` worked.
"""

from __future__ import annotations

import ctypes
import sys

from torch import Tensor

# A view of the entire address space, which doesn't allocate anything. It starts at address 1
# because 0 isn't a valid base address.
_MEMORY = memoryview((ctypes.c_char * (sys.maxsize - 1)).from_address(1)).cast("B")


def memory_of(tensor: Tensor) -> memoryview:
    """Return a view of a contiguous CPU tensor's bytes. The caller must keep the tensor alive.

    Unlike ``Tensor.numpy()``, this works for every dtype. It's also cheaper than any PyTorch op.
    """
    start = (tensor.data_ptr() or 1) - 1  # Empty tensors have address 0.
    return _MEMORY[start : start + tensor.nbytes]
