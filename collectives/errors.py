"""The exceptions that this library raises.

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

The first three report invalid usage, and ``ExchangeError`` reports failed communication. A message
names the operation, the expected and actual values, the rank, and how to fix it.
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
    """The base class of all exceptions that this library raises."""


class TopologyError(CollectivesError, ValueError):
    """A topology is invalid, or does not have the requested rank or axis."""


class ContextError(CollectivesError, RuntimeError):
    """The runtime is uninitialized, shut down, or inconsistent with ``torch.distributed``."""


class ArgumentError(CollectivesError, ValueError):
    """A tensor, pytree, module or option is invalid for the operation."""


class CheckpointError(CollectivesError, RuntimeError):
    """A checkpoint with rank-local parameters could not be saved, or does not fit this run."""


class ExchangeError(CollectivesError, RuntimeError):
    """The base class of communication failures.

    Attributes:
        is_rank_lost: Whether a rank has died, or is on another host and cannot be reached. A
            collective, such as the one that saves a distributed checkpoint, would then fail or wait
            until its own timeout. A rank on this host that is only suspended does not count.
    """

    is_rank_lost = False


class ExchangeMismatch(ExchangeError):  # noqa: N818
    """The ranks made calls that do not match, for example in order, shape or dtype."""


class PeerLost(ExchangeError):  # noqa: N818
    """A peer exited, raised an exception or left the process group."""


class ExchangeTimeout(ExchangeError, TimeoutError):  # noqa: N818
    """An exchange did not complete within its timeout."""


class MalformedRecord(ExchangeError):  # noqa: N818
    """A message or a value in the store does not have the form that this version writes."""


class ExchangeClosed(ExchangeError):  # noqa: N818
    """An ``Exchange`` was used after ``close()``."""


class GatherWarning(UserWarning):
    """An operation gathered a large sharded tensor, which is exact but costs memory."""


class KernelWarning(UserWarning):
    """A fused kernel failed its self-check on this machine, so a slower one is used."""
