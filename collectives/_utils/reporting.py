"""Formats tables and error messages. Errors include the operation, the rank and a hint."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from torch import Tensor

from ..errors import ArgumentError, CollectivesError

MAX_WARNING_RANKS = 4  # At most this many ranks log a problem that affects the entire job.

# The wheel ships the documentation inside the package. In a clone, it's next to the package.
_PACKAGE = Path(__file__).parents[1]
_DOCS_PARENT = (_PACKAGE if (_PACKAGE / "docs").is_dir() else _PACKAGE.parent).as_posix()


class Ranked(Protocol):
    """Any object with this process's rank and the group size, such as an Exchange or a Context."""

    @property
    def rank(self) -> int:
        """The rank of this process."""
        ...

    @property
    def size(self) -> int:
        """The number of ranks."""
        ...


class RankAndSize(NamedTuple):
    """A stand-in for an Exchange in :func:`rank_error`, for callers with only a rank and size."""

    rank: int
    size: int


def at_rank(where: Ranked) -> str:
    """Return the rank as it appears in every message, such as ``(rank 0 of 2)``."""
    return f"(rank {where.rank} of {where.size})"


def is_first_to_warn(count: int) -> bool:
    """Return whether to log a problem that ``count`` ranks, including this one, have run into.

    The ranks count themselves in the store. That way, the problem is logged no matter which ranks
    it affects, but a large job doesn't log it a thousand times.
    """
    return count <= MAX_WARNING_RANKS


def is_reporting_rank(rank: int, size: int) -> bool:
    """Return whether ``rank`` is one of the few that give the details of a job-wide problem.

    We pick the first and last ranks, e.g. 0, 1, 62 and 63 out of 64. That way, some rank is still
    there to log the problem even if it was caused by an entire node or by the first rank on every
    node. For a problem that only some ranks may see, use :func:`is_first_to_warn` instead.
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
    """Return an exception with the message ``operation: problem (rank r of n). Hint``.

    Args:
        where: Anything with a ``rank`` and a ``size``, such as an Exchange.
        operation: The call that failed, by the name the user knows it by.
        problem: What went wrong, with the values. Start in lowercase and omit the final period.
        hint: The most likely fix, in full sentences and at most 60 words. Put other causes in
            ``docs/errors.md``, and end with a :func:`see_docs` pointer to their section.
        kind: The exception class.
    """
    message = f"{operation}: {problem} {at_rank(where)}"
    if hint:
        message = f"{message}. {hint}"
    return kind(message)


def see_docs(target: str) -> str:
    """Return the last sentence of a message that points to a page, e.g. ``errors.md#gradcheck``."""
    return f"See {_DOCS_PARENT}/docs/{target}."


def abbreviate(names: Sequence[str]) -> str:
    """Format a list of names for an error message, showing only the first few."""
    shown = ", ".join(names[:4])
    if len(names) > 4:
        return f"{shown} and {len(names) - 4} more"
    return shown


def describe_argument(value: object) -> str:
    """Describe a tensor by its shape, dtype and device, and any other value by its type."""
    if isinstance(value, Tensor):
        return f"{tuple(value.shape)} {value.dtype} on {value.device}"
    return type(value).__name__


def align(rows: Sequence[Sequence[str]], *, sides: str, gap: str) -> list[str]:
    """Format a table as a list of lines, padding each column to the width of its longest cell.

    ``sides`` has one character per column: ``<`` to align it left or ``>`` to align it right.
    """
    columns = zip(*rows, strict=True)
    widths = [max(map(len, column)) for column in columns]
    lines = []
    for row in rows:
        cells = map("{:{}{}}".format, row, sides, widths)
        lines.append(gap.join(cells).rstrip())
    return lines
