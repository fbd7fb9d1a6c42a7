"""A stand-in for GPUs and NCCL: the torch device "fakegpu" and the c10d backend "fakeccl".

Tests use it through ``tests.support.accelerator``. docs/gpu.md lists what it can and cannot show.
Its rules describe CUDA and NCCL, so they must never be relaxed to make a test pass.
"""

from .backend import register_backend
from .build import load
from .device import register_device


def install() -> None:
    """Add the device and the backend to this process. Call it once, before the first backward."""
    native = load()
    register_backend(native, register_device(native))
