"""Runs many programs. If one fails, Hypothesis shrinks it and shows the result in the error."""

from __future__ import annotations

from collections.abc import Callable

import hypothesis
from hypothesis import HealthCheck, Phase
from hypothesis import strategies as st

from .program import Program


def search(
    programs: st.SearchStrategy[Program], check: Callable[[Program], object], count: int, seed: int
) -> None:
    """Call ``check`` on ``count`` programs, generated deterministically from the seed."""

    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=count,
        phases=[Phase.generate, Phase.shrink],
        database=None,
        deadline=None,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    @hypothesis.given(programs)
    def run(program: Program) -> None:
        hypothesis.note(f"\n{program}")
        check(program)

    run()


def sample(programs: st.SearchStrategy[Program], count: int, seed: int) -> list[Program]:
    """Generate ``count`` programs up front, to be run in real processes.

    Real ranks stop at the first error, so Hypothesis can't rerun a failing program to shrink it.
    """
    generated: list[Program] = []
    search(programs, generated.append, count, seed)
    return generated
