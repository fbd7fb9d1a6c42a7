"""Formats the results of the wide benchmark."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import geometric_mean

from ...harness import format_table
from ...timing import format_duration
from . import pause
from .runner import CONDITIONS, LINUX_DEFAULTS, TABLES, Results, Setting, Timing


def format_results(results: Results, *, show_times: bool = False) -> str:
    """Return each table and its summary. With ``show_times``, each cell also has both times."""
    first_column = next(iter(results.values()))
    paragraphs = []
    for heading, jobs in TABLES.items():
        titles = [title for title in jobs if title in first_column]
        if titles:
            paragraphs += [f"### {heading}", _format_rows(results, titles, show_times)]
            paragraphs += _summarize(results, titles)
    pauses = [
        _describe_pause(setting, column[pause.TITLE])
        for setting, column in results.items()
        if pause.TITLE in column
    ]
    if pauses:
        paragraphs += ["### Pauses", *pauses]
    return "\n\n".join(paragraphs)


def _format_rows(results: Results, titles: list[str], show_times: bool) -> str:
    first = next(iter(results))
    rows = []
    for title in titles:
        cells = [_format_cell(column[title], show_times) for column in results.values()]
        rows.append([title, format_duration(results[first][title].rival), *cells])
    return format_table(["", f"rival, {first.ranks} ranks", *map(str, results)], rows)


def _format_cell(timing: Timing, show_times: bool) -> str:
    text = f"{timing.ratio:.2f}"
    if show_times:
        text += f" ({format_duration(timing.ours)} / {format_duration(timing.rival)})"
    return text


def _summarize(results: Results, titles: list[str]) -> Iterator[str]:
    """Yield the geometric means and the worst ratio. Linux's defaults get a separate mean."""
    ratios = {
        (setting, title): column[title].ratio
        for setting, column in results.items()
        for title in titles
    }
    by_conditions = {
        name: [ratio for (setting, _), ratio in ratios.items() if setting.conditions == name]
        for name in CONDITIONS
    }
    with_defaults = by_conditions.pop(LINUX_DEFAULTS)
    tuned = [ratio for selected in by_conditions.values() for ratio in selected]
    if tuned:
        means = [f"**{geometric_mean(tuned):.2f}** overall"]
        for name, selected in by_conditions.items():
            if selected:
                means.append(f"{geometric_mean(selected):.2f} ({name})")
        yield f"Geometric mean of the {len(tuned)} tuned ratios: {', '.join(means)}."
    if with_defaults:
        yield (
            f"Geometric mean of the {len(with_defaults)} ratios with Linux's defaults:"
            f" **{geometric_mean(with_defaults):.2f}**."
        )
    setting, title = max(ratios, key=ratios.__getitem__)
    yield f"Worst ratio: **{ratios[setting, title]:.2f}** for {title} ({setting})."


def _describe_pause(setting: Setting, timing: Timing) -> str:
    return (
        f"Longest pause in {pause.STEPS:,} shifts with new shapes and a full cache"
        f" ({setting}): **{timing.ours * 1e3:.1f} ms**, compared with"
        f" {timing.rival * 1e3:.1f} ms by hand."
    )
