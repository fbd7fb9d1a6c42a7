"""Defines ``Context``, which an adapter uses to report the rank, device and process group."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NoReturn

from .._utils.reporting import at_rank
from ..errors import ContextError

if TYPE_CHECKING:
    import torch
    from torch.distributed import ProcessGroup

    from .._protocol.transport import Transport


@dataclass(frozen=True, slots=True)
class Context:
    """The rank, world size, device and process group of the current process.

    Args:
        rank: The rank within ``group``, which is also the rank in the topology.
        size: The number of ranks in ``group``.
        local_rank: The rank among the processes of this node.
        node_rank: The index of this node.
        device: The device of the exchanged tensors.
        group: The process group, such as ``torch.distributed.group.WORLD``. Unlike in torch, None
            means a single process, and not the default group.
        source: The name of the framework for error messages, such as "Trainer" or "script".
        alone: Whether ``group=None`` is on purpose, even if the job has several processes.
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
        """Raise, because the values would be wrong in another process."""
        raise ContextError(
            f"cannot pickle a Context {at_rank(self)}. Pickle the adapter instead, and call"
            " adapter.context() after loading it"
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedContext(Context):
    """The context of a simulated rank, which has a transport instead of a process group."""

    transport: Transport
