"""The interface between an Exchange and the runtime that it runs in."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, NoReturn, Protocol

from .._utils.reporting import at_rank
from ..errors import ContextError

if TYPE_CHECKING:
    import torch
    from torch.distributed import ProcessGroup

    from .._protocol.transport import Transport


class _SimulatedRank(threading.local):
    """In the thread of a simulated rank, what takes the place of the default group."""

    def __init__(self) -> None:
        self.adapter: Adapter | None = None
        self.key = ""  # It tells the ranks apart in compiled code, which is guarded on it.


simulated_rank = _SimulatedRank()


@dataclass(frozen=True, slots=True)
class Context:
    """The rank, world size, device and process group of the current process.

    Args:
        rank: The rank within ``group``, which is also the rank in the topology.
        size: The number of ranks in ``group``.
        local_rank: The rank among the processes of this node.
        node_rank: The index of this node.
        device: The device of the exchanged tensors.
        group: The process group, or None in a single-process run.
        source: The name of the runtime for error messages, such as "Trainer" or "script".
        transport: A transport to use instead of ``group``. The simulator sets this.
    """

    rank: int
    size: int
    local_rank: int
    node_rank: int
    device: torch.device
    group: ProcessGroup | None
    source: str
    transport: Transport | None = None

    def __deepcopy__(self, memo: dict[int, object]) -> Context:
        """Return ``self``, because a process group cannot be copied."""
        return self

    def __reduce__(self) -> NoReturn:
        """Raise, because the values would be wrong in another process."""
        raise ContextError(
            f"cannot pickle a Context {at_rank(self)}. Pickle the adapter instead, and call"
            " adapter.context() after loading it"
        )


class Adapter(Protocol):
    """Provides the :class:`Context` of a runtime when an Exchange is first used.

    An adapter may also define these optional methods:

    - ``attach(exchange)`` is called whenever an Exchange binds to a process group. It should keep
      only a weak reference.
    - ``step()`` is called at every exchange, and returns a tuple of integers that identifies the
      training step. It must change nothing. Ranks in different steps raise ``ExchangeMismatch``.
    - ``is_attached(exchange)`` is called before ``step()``. If it returns ``False``, because a new
      loop has started since the Exchange was bound, ``attach`` is called again.
    - ``ddp()`` returns the ``DistributedDataParallel`` that the runtime has created, or ``None``.
    - ``count_batches(loader)`` returns how many batches the runtime takes from an evaluation
      loader, or ``None`` if it does not know. ``gather_samples`` then expects that many outputs.
    - ``loaders()`` returns the data loaders of the running loop. ``from_local`` then checks that
      they give the same samples to the ranks that share a tensor.
    """

    def context(self) -> Context:
        """Return the current rank, world size, device and process group.

        Raises:
            ContextError: If the process group is not initialized, has been destroyed, or is
                inconsistent with the runtime.
        """
        ...
