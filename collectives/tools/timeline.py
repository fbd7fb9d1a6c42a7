"""``python -m collectives timeline``: show when each rank computed and when it waited.

The timeline is built from flight records, so no profiler has to be enabled in advance.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ..engine.flight_recorder import FlightRecord
from ..errors import ArgumentError
from ..topology.plot import import_pyplot

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_COMPUTE, _WAIT, _IN_FLIGHT = "compute", "wait", "in flight"
_COLORS = {_COMPUTE: "#a9c9ee", _WAIT: "#c2410c", _IN_FLIGHT: "#5c6b7a"}


class Span(NamedTuple):
    """An interval of activity on one rank, in milliseconds since the first exchange."""

    rank: int
    kind: str
    started: float
    finished: float
    operation: str = ""
    sequence_number: int = 0
    name: str = ""
    details: str = ""


def _spans(records: Sequence[FlightRecord]) -> Iterator[Span]:
    # Sequence number 0 is the rendezvous, which would only show startup time.
    found = [
        (r, entry) for r in records for entry in r.entries if entry.sequence_number and entry.peers
    ]
    if not found:
        raise ArgumentError("timeline: the flight records contain no exchange between ranks")
    origin = min(entry.started for _, entry in found)
    last = max(entry.finished or record.written for record, entry in found)
    for record in records:
        # Activity before the oldest retained entry is unknown.
        compute_start = 0.0 if record.complete else 1000 * (record.entries[0].started - origin)
        entries = [entry for owner, entry in found if owner is record]
        for entry in sorted(entries, key=lambda entry: entry.waited):
            name = f"{entry.name} #{entry.sequence_number}"
            name += " backward" * entry.is_backward
            receivers = [peer for peer, (sent, _) in entry.peers.items() if sent]
            details = f"{entry}; sends to ranks {receivers}"
            labels = entry.name, entry.sequence_number, name, details
            times = entry.started, entry.waited, entry.finished or record.written
            started, waited, finished = (1000 * (time - origin) for time in times)
            yield Span(record.rank, _IN_FLIGHT, started, finished, *labels)
            if entry.waited:
                yield Span(record.rank, _COMPUTE, compute_start, waited)
                yield Span(record.rank, _WAIT, waited, finished, *labels)
                compute_start = finished
        yield Span(record.rank, _COMPUTE, compute_start, 1000 * (last - origin))


def plot_timeline(records: Sequence[FlightRecord], ax: Axes | None = None) -> Axes:
    """Plot each rank's compute and wait intervals, with its transfers below them.

    Clock skew between hosts shifts their rows relative to each other.

    Args:
        records: The result of ``flight_record()`` on each rank.
        ax: The axes to draw on. By default, a new figure is created.

    Raises:
        ArgumentError: The records contain no exchange between ranks.
        ContextError: matplotlib is not installed.
    """
    pyplot = import_pyplot("timeline")
    spans = list(_spans(records))
    if ax is None:
        size = (8, 1.2 + 0.6 * len(records))
        ax = pyplot.subplots(figsize=size, layout="constrained")[1]
    duration = max(span.finished for span in spans)
    for rank, kind, started, finished, _, sequence_number, name, _ in spans:
        low, height = (rank + 0.16, 0.26) if kind == _IN_FLIGHT else (rank - 0.4, 0.52)
        ax.broken_barh(
            [(started, finished - started)], (low, height), color=_COLORS[kind], linewidth=0
        )
        if kind == _IN_FLIGHT:
            max_characters = 115 * (finished - started) / duration
            text = next(
                (text for text in (name, f"#{sequence_number}") if len(text) < max_characters), ""
            )
            # With zorder=1, a later overlapping bar also covers this label.
            label = ax.text((started + finished) / 2, rank + 0.28, text, zorder=1, size=7)
            label.set(color="white", ha="center", va="center")
    for kind, color in _COLORS.items():
        ax.bar(0, 0, color=color, label=kind)
    ax.legend(loc="lower center", bbox_to_anchor=(0.5, 1), ncols=len(_COLORS), frameon=False)
    ranks = sorted(record.rank for record in records)
    ax.set_yticks(ranks, [f"rank {rank}" for rank in ranks])
    ax.set(xlabel="milliseconds", xlim=(0, duration), ylim=(ranks[-1] + 0.5, ranks[0] - 0.5))
    ax.spines[["top", "right", "left"]].set_visible(False)
    return ax


def write_timeline(records: Sequence[FlightRecord], folder: Path) -> Iterator[Path]:
    """Write ``timeline.json``, a trace for https://ui.perfetto.dev, and ``timeline.png``.

    Yields:
        The path of each file after it is written.

    Raises:
        ArgumentError: The records contain no exchange between ranks.
        ContextError: matplotlib is not installed. The trace is still written.
    """
    events: list[dict[str, object]] = [
        {"ph": "M", "name": "process_name", "pid": r.rank, "args": {"name": f"rank {r.rank}"}}
        for r in records
    ]
    for index, span in enumerate(_spans(records)):
        rank, kind, started, finished, operation, _, name, details = span
        # Use integer microseconds: Perfetto drops slices that overlap through rounding errors.
        start, end = round(1000 * started), round(1000 * finished)
        title = f"{kind} in {name}" if name else kind
        event = {"name": title, "cat": kind, "pid": rank, "tid": rank, "ts": start}
        event["args"] = {"exchange": details} if details else {}
        if kind == _IN_FLIGHT:  # Transfers can overlap, so they are async events.
            event |= {"name": operation, "id2": {"local": index}}
            events += [{**event, "ph": "b"}, {**event, "ph": "e", "ts": end}]
        else:
            events.append({**event, "ph": "X", "dur": end - start})
    trace = folder / "timeline.json"
    trace.write_text(json.dumps({"traceEvents": events}))
    yield trace
    image = folder / "timeline.png"
    pyplot = import_pyplot("timeline")
    plot_timeline(records)
    pyplot.savefig(image, dpi=150)
    pyplot.close()
    yield image
