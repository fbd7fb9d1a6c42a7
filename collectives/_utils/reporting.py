"""Formats tables, and error messages that include the operation, the rank and a hint."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from torch import Tensor

from ..errors import ArgumentError, CollectivesError

MAX_WARNING_RANKS = 4  # At most this many ranks log a problem that affects the entire job.


class Ranked(Protocol):
    """Anything that knows the rank of this process, such as an Exchange or a Context."""

    @property
    def rank(self) -> int:
        """The rank of this process."""
        ...

    @property
    def size(self) -> int:
        """The number of ranks."""
        ...


class RankAndSize(NamedTuple):
    """Stands for an Exchange in :func:`rank_error`, for callers that have only the two numbers."""

    rank: int
    size: int


def at_rank(where: Ranked) -> str:
    """Return the rank as it appears in every message, such as ``(rank 0 of 2)``."""
    return f"(rank {where.rank} of {where.size})"


def should_warn(rank: int, size: int) -> bool:
    """Return whether ``rank`` is one of the few that log a problem seen by all ranks.

    These are the first and last ranks, e.g. 0, 1, 62 and 63 out of 64. That way, someone is left
    to log it even if the cause is an entire node, or the first rank on every node.
    """
    return min(rank, size - 1 - rank) < MAX_WARNING_RANKS / 2


def rank_error(
    where: Ranked,
    operation: str,
    problem: str,
    hint: str = "",
    *,
    kind: type[CollectivesError] = ArgumentError,
) -> CollectivesError:
    """Return an exception with the message ``operation: problem (rank r of n); hint``.

    ``where`` is anything with a ``rank`` and a ``size``, such as an Exchange.
    """
    message = f"{operation}: {problem} {at_rank(where)}"
    if hint:
        message = f"{message}; {hint}"
    return kind(message)


def abbreviate(names: Sequence[str]) -> str:
    """Return the first few names, for an error message."""
    shown = ", ".join(names[:4])
    if len(names) > 4:
        return f"{shown} and {len(names) - 4} more"
    return shown


def describe_argument(value: object) -> str:
    """Return the shape, dtype and device of a tensor, or the type of any other value."""
    if isinstance(value, Tensor):
        return f"{tuple(value.shape)} {value.dtype} on {value.device}"
    return type(value).__name__


def align(rows: Sequence[Sequence[str]], *, sides: str, gap: str) -> list[str]:
    """Return the lines of a table whose columns are as wide as their longest cells.

    ``sides`` has a ``<`` for each column that is flush left, and a ``>`` for each other column.
    """
    columns = zip(*rows, strict=True)
    widths = [max(map(len, column)) for column in columns]
    lines = []
    for row in rows:
        cells = map("{:{}{}}".format, row, sides, widths)
        lines.append(gap.join(cells).rstrip())
    return lines
