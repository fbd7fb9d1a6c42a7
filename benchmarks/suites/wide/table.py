"""Formats the results of the wide benchmark."""

from __future__ import annotations

from statistics import geometric_mean

from ...harness import format_table
from ...timing import format_duration
from ..exchange import OVER_GLOO, SAME_NODE
from . import pause
from .runner import JOBS, Results, Setting, Timing

_TRANSPORT_NAMES = {SAME_NODE: "same node", OVER_GLOO: "gloo"}


def format_results(results: Results, *, show_times: bool = False) -> str:
    """Return the table and its summary. With ``show_times``, each cell also has both times."""
    first_column = next(iter(results.values()))
    titles = [title for title in first_column if title in JOBS]
    paragraphs = []
    if titles:
        paragraphs += [_format_rows(results, titles, show_times), _summarize(results, titles)]
    for setting, column in results.items():
        if pause.TITLE in column:
            paragraphs.append(_describe_pause(setting, column[pause.TITLE]))
    return "\n\n".join(paragraphs)


def _name(setting: Setting) -> str:
    return f"{_TRANSPORT_NAMES[setting.transport]}, {setting.ranks} ranks"


def _format_rows(results: Results, titles: list[str], show_times: bool) -> str:
    first = next(iter(results))
    rows = []
    for title in titles:
        cells = [_format_cell(column[title], show_times) for column in results.values()]
        rows.append([title, format_duration(results[first][title].rival), *cells])
    return format_table(["", f"rival, {first.ranks} ranks", *map(_name, results)], rows)


def _format_cell(timing: Timing, show_times: bool) -> str:
    text = f"{timing.ratio:.2f}"
    if show_times:
        text += f" ({format_duration(timing.ours)} / {format_duration(timing.rival)})"
    return text


def _summarize(results: Results, titles: list[str]) -> str:
    ratios = {
        (setting, title): column[title].ratio
        for setting, column in results.items()
        for title in titles
    }
    means = [f"**{geometric_mean(ratios.values()):.2f}** overall"]
    for transport, name in _TRANSPORT_NAMES.items():
        selected = [ratio for (key, _), ratio in ratios.items() if key.transport == transport]
        if selected:
            means.append(f"{geometric_mean(selected):.2f} ({name})")
    setting, title = max(ratios, key=ratios.__getitem__)
    return (
        f"Geometric mean of the {len(ratios)} ratios: {', '.join(means)}.\n\n"
        f"Worst ratio: **{ratios[setting, title]:.2f}** for {title} ({_name(setting)})."
    )


def _describe_pause(setting: Setting, timing: Timing) -> str:
    return (
        f"Longest pause in {pause.STEPS:,} shifts with new shapes and a full cache"
        f" ({_name(setting)}): **{timing.ours * 1e3:.1f} ms**, compared with"
        f" {timing.rival * 1e3:.1f} ms by hand."
    )
