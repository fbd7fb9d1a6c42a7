"""The exceptions raised by this library.

::

    CollectivesError
    ├── TopologyError (ValueError)
    ├── ContextError (RuntimeError)
    ├── ArgumentError (ValueError)
    ├── CheckpointError (RuntimeError)
    └── ExchangeError (RuntimeError)
        ├── ExchangeMismatch
        ├── PeerLost
        ├── ExchangeTimeout (TimeoutError)
        ├── MalformedRecord
        └── ExchangeClosed

``TopologyError``, ``ContextError`` and ``ArgumentError`` indicate incorrect usage, while
``ExchangeError`` indicates a communication failure. Error messages include the operation, the
expected and actual values, the rank, and a suggested fix.
"""

from __future__ import annotations

__all__ = [
    "ArgumentError",
    "CheckpointError",
    "CollectivesError",
    "ContextError",
    "ExchangeClosed",
    "ExchangeError",
    "ExchangeMismatch",
    "ExchangeTimeout",
    "GatherWarning",
    "KernelWarning",
    "MalformedRecord",
    "PeerLost",
    "TopologyError",
]


class CollectivesError(Exception):
    """Base class for all exceptions raised by this library."""


class TopologyError(CollectivesError, ValueError):
    """The topology is invalid or doesn't have the requested rank or axis."""


class ContextError(CollectivesError, RuntimeError):
    """The framework is uninitialized, shut down, or inconsistent with ``torch.distributed``."""


class ArgumentError(CollectivesError, ValueError):
    """A tensor, pytree, module or option is invalid for the operation."""


class CheckpointError(CollectivesError, RuntimeError):
    """A checkpoint couldn't be saved or doesn't match this run."""


class ExchangeError(CollectivesError, RuntimeError):
    """Base class for communication failures.

    The message lists each rank's call. With more than 32 ranks, only the first two, the last two
    and the reporting rank print this list. In it:

    - ``step 1/5`` is the Trainer's epoch 1, batch 5. Evaluation adds ``dataloader_idx`` and
      ``batch_idx``, so ``step 0/-1/0/2`` is batch 2 of the first loader, before any training batch.
    - ``'adapter checks'`` and ``'rank_local checks'`` are the library's own exchanges.
    - Exchange numbers such as ``#2`` also count those, and one call can take multiple exchanges, so
      the numbers may differ across ranks.

    Attributes:
        is_rank_lost: Whether a rank has died, or is on another node and unreachable. If so, a
            collective (e.g. for saving a distributed checkpoint) will fail or block until it times
            out. A suspended rank on the same node doesn't count as lost.
    """

    is_rank_lost = False

    def __init__(self, *args: object, is_rank_lost: bool = False) -> None:
        super().__init__(*args)
        self.is_rank_lost = is_rank_lost


class ExchangeMismatch(ExchangeError):  # noqa: N818
    """The ranks' calls don't match, e.g. because their order, shapes or dtypes differ."""


class PeerLost(ExchangeError):  # noqa: N818
    """A peer exited, raised an exception or left the process group."""


class ExchangeTimeout(ExchangeError, TimeoutError):  # noqa: N818
    """An exchange did not complete within its timeout."""


class MalformedRecord(ExchangeError):  # noqa: N818
    """A message or a value in the store isn't in the format this library version expects."""


class ExchangeClosed(ExchangeError):  # noqa: N818
    """An ``Exchange`` was used after ``close()``."""


class GatherWarning(UserWarning):
    """An operation had to gather a large sharded tensor. This is exact but costs extra memory."""


class KernelWarning(UserWarning):
    """A fused kernel failed its self-check on this machine, so a slower one is used instead.

    The first time ring attention or sharded batch norm uses a kernel, it compares that kernel with
    a plain implementation on a small input.
    """
