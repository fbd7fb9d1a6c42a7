"""Formats the results as Markdown."""

from __future__ import annotations

from collections.abc import Mapping

from ...harness import Cost
from ...timing import format_duration
from .cases import Case, Comparison, Outcome, Problem

HEADER = ["", "ours", "unsplit / ranks", "rival", "time to queue", "peak MiB"]


def format_row(case: Case, comparison: Comparison) -> list[str]:
    """Return the cells under ``HEADER``."""
    ours = comparison.ours
    unsplit = _fastest_first(comparison.unsplit)
    rivals = _fastest_first(comparison.rivals)
    unsplit_cells = [_format_other(*item, ours, ranks=case.ranks) for item in unsplit[:1]]
    rival_cells = [_format_other(*item, ours) for item in rivals]

    sides = [ours, *(outcome for _, outcome in rivals[:1])]
    host_times = [format_duration(x.host_time) if isinstance(x, Cost) else "-" for x in sides]
    memory = [f"{x.memory:,.0f}" if isinstance(x, Cost) else "-" for x in sides]
    return [
        case.title,
        format_duration(ours.time) if isinstance(ours, Cost) else _format_problem(ours),
        "".join(unsplit_cells) or "-",
        "; ".join(rival_cells) or "none",
        " / ".join(host_times),
        " / ".join(memory),
    ]


def list_failures(case: Case, comparison: Comparison) -> list[str]:
    """Return one line for each implementation that failed."""
    outcomes = {"ours": comparison.ours, **comparison.rivals}
    for name, outcome in comparison.unsplit.items():
        outcomes[f"unsplit, {name}"] = outcome
    lines = []
    for name, outcome in outcomes.items():
        if isinstance(outcome, Problem) and outcome.is_failure:
            lines.append(f"- {case.title} ({name}): {outcome.message}")
    return lines


def _fastest_first(outcomes: Mapping[str, Outcome]) -> list[tuple[str, Outcome]]:
    def seconds(item: tuple[str, Outcome]) -> float:
        _, outcome = item
        return outcome.time if isinstance(outcome, Cost) else float("inf")

    return sorted(outcomes.items(), key=seconds)


def _format_other(name: str, outcome: Outcome, ours: Outcome, ranks: int = 1) -> str:
    """Format another implementation's time per rank, followed by the ratio of ours to it."""
    if isinstance(outcome, Problem):
        return f"{name}: {_format_problem(outcome)}"
    seconds = outcome.time / ranks
    text = f"{name}: {format_duration(seconds)}"
    if isinstance(ours, Cost):
        text += f" ({ours.time / seconds:.2f}x)"
    return text


def _format_problem(problem: Problem) -> str:
    return "failed" if problem.is_failure else problem.message
