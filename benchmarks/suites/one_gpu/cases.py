"""The types that describe what to measure and what came out."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from ...harness import Cost

RANKS = 8
# A converted model compares the ranks' inputs in its first steps, so those count as warm-up.
CHECKED_STEPS = 3

Step = Callable[[], object]


class Problem(NamedTuple):
    """The reason that an implementation has no result, and whether that fails the suite."""

    message: str
    is_failure: bool


Outcome = Cost | Problem


class Comparison(NamedTuple):
    """The results for one row of a table.

    Args:
        ours: One rank's step using this library.
        unsplit: The entire job on one GPU, for each implementation.
        rivals: One rank's step without this library, for each implementation.
    """

    ours: Outcome
    unsplit: Mapping[str, Outcome]
    rivals: Mapping[str, Outcome]


class Case(NamedTuple):
    """One row of a table. ``measure`` runs in a child process, so it must be picklable."""

    title: str
    ranks: int
    measure: Callable[[], Comparison]


class Part(NamedTuple):
    """The rows of one table, and the paragraph that introduces it."""

    description: str
    cases: Sequence[Case]
