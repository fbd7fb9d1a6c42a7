"""The device "fakegpu": its stream, its count of host syncs, and the ``torch.fakegpu`` module."""

from __future__ import annotations

import ctypes
import inspect
import threading
import traceback
from collections import deque
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

import torch
from torch import Tensor

if TYPE_CHECKING:
    from .backend import Work

DEVICE_TYPE = "fakegpu"


def read(x: Tensor) -> bytes:
    """Return the memory of a contiguous tensor without launching a kernel."""
    return ctypes.string_at(x.data_ptr(), x.nbytes)


def write(x: Tensor, data: bytes) -> None:
    """Overwrite the memory of a contiguous tensor without launching a kernel."""
    assert len(data) == x.nbytes
    ctypes.memmove(x.data_ptr(), data, x.nbytes)


def poison(x: Tensor) -> None:
    """Fill a contiguous tensor with bytes that read as NaN, or as -1 for signed integers."""
    ctypes.memset(x.data_ptr(), 0xFF, x.nbytes)


class Stream:
    """The only stream of the process. Kernels run immediately, but communication is deferred.

    Attributes:
        host_syncs: The reason and call site of every point at which a GPU would block the host.
    """

    def __init__(self) -> None:
        self.host_syncs: list[str] = []
        self._awaited: deque[Work] = deque()
        self._copies_to_host: list[tuple[Tensor, bytes]] = []
        self._lock = threading.RLock()

    def wait_for(self, work: Work) -> None:
        """Make the next kernel wait for ``work``, without blocking the caller."""
        self._awaited.append(work)

    def before_kernel(self, sync: str = "") -> None:
        """Finish all awaited communication. If ``sync`` gives a reason, also record a host sync."""
        with self._lock:
            while self._awaited:
                self._awaited[0].deliver()
                self._awaited.popleft()
            if sync:
                self.host_syncs.append(f"{sync} at {_call_site()}")
                self._finish_copies_to_host()

    def delay_copy_to_host(self, destination: Tensor) -> None:
        """Hide the result of a non-blocking copy until the host syncs or queries an event."""
        with self._lock:
            self._copies_to_host.append((destination, read(destination)))
            poison(destination)

    def query(self) -> bool:
        """Implement ``Event.query``. An event is always complete, because kernels run eagerly."""
        with self._lock:
            self._finish_copies_to_host()
        return True

    def _finish_copies_to_host(self) -> None:
        for destination, data in self._copies_to_host:
            write(destination, data)
        self._copies_to_host.clear()


def _call_site() -> str:
    """Return the innermost line on the stack that is in neither torch nor this package."""
    internal = (f"{Path(__file__).parent}/", f"{torch.__path__[0]}/")
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        if not frame.f_code.co_filename.startswith(internal):
            return f"{Path(frame.f_code.co_filename).name}:{line}"
    return "an autograd node"


def register_device(native: ModuleType) -> Stream:
    """Make "fakegpu" the accelerator of this process, and return its stream."""
    stream = Stream()
    native.set_stream(stream)

    # As with CUDA, Module.to(device) must keep the Parameter objects, which an optimizer may hold.
    library = torch.library.Library("aten", "IMPL")
    for key in ("PrivateUse1", "AutogradPrivateUse1"):
        library.impl("_has_compatible_shallow_copy_type", lambda *_: True, key)
    library.impl("record_stream", lambda *_: None, "PrivateUse1")

    module = ModuleType(f"torch.{DEVICE_TYPE}")
    vars(module).update(
        host_syncs=stream.host_syncs,
        _library=library,  # Its kernels are unregistered when it is garbage collected.
        _initialized=True,
        _is_in_bad_fork=lambda: False,
        is_available=lambda: True,
        is_initialized=lambda: True,
        device_count=lambda: native.DEVICE_COUNT,
        current_device=torch.accelerator.current_device_index,
        set_device=torch.accelerator.set_device_index,
        device=lambda device: torch.accelerator.device_index(getattr(device, "index", device)),
        synchronize=torch.accelerator.synchronize,
        Event=torch.Event,
        Stream=torch.Stream,
        current_stream=torch.accelerator.current_stream,
        stream=lambda stream: stream,
        get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
        # The device draws its random numbers from the CPU generator.
        manual_seed_all=lambda seed: None,
        get_rng_state=lambda device=None: torch.get_rng_state(),
        set_rng_state=lambda state, device=None: torch.set_rng_state(state),
    )
    torch.utils.backend_registration.rename_privateuse1_backend(DEVICE_TYPE)
    torch._register_device_module(DEVICE_TYPE, module)
    return stream
