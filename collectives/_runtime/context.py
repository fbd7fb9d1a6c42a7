"""Defines ``Context``, which an adapter uses to report the rank, device and process group."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NoReturn

import torch
from torch.distributed import ProcessGroup

from .._protocol.transport import Transport
from .._utils.reporting import at_rank
from ..errors import ContextError


@dataclass(frozen=True, slots=True)
class Context:
    """The rank, world size, device and process group of the current process.

    Args:
        rank: The rank within ``group``, which is also the rank in the topology.
        size: The number of ranks in ``group``.
        local_rank: The rank among the processes on this node.
        node_rank: The index of this node. Like ``local_rank``, it's only passed on to user code, so
            use 0 if you don't have it.
        device: The device that exchanged tensors are on.
        group: The process group, such as ``torch.distributed.group.WORLD``. Unlike in PyTorch, None
            means single-process mode rather than the default group.
        source: The framework's name, for error messages, e.g. "Trainer" or "script".
        alone: Whether ``group=None`` is intentional, even if the job has multiple processes.
    """

    rank: int
    size: int
    local_rank: int
    node_rank: int
    device: torch.device
    group: ProcessGroup | None
    source: str
    alone: bool = False

    def __deepcopy__(self, memo: dict[int, object]) -> Context:
        """Return ``self``, because a process group cannot be copied."""
        return self

    def __reduce__(self) -> NoReturn:
        """Raise an error, since these values would be wrong in another process."""
        raise ContextError(
            f"cannot pickle a Context {at_rank(self)}. Pickle the adapter instead, and call"
            " adapter.context() after loading it."
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedContext(Context):
    """The context of a simulated rank, which has a transport instead of a process group."""

    transport: Transport
