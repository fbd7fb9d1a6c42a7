"""``python -m collectives timeline``: what each rank computed, and when it waited for others.

It is drawn from flight records, so there is nothing to switch on before a run.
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

_COMPUTES, _WAITS, _TRAVELS = "computes", "waits", "message on its way"
_COLORS = {_COMPUTES: "#a9c9ee", _WAITS: "#c2410c", _TRAVELS: "#5c6b7a"}


class Span(NamedTuple):
    """What a rank did for some time; times in milliseconds since the first exchange."""

    rank: int
    kind: str
    begun: float
    ended: float
    name: str = ""
    details: str = ""


def _spans(records: Sequence[FlightRecord]) -> Iterator[Span]:
    # Exchange 0 is the meeting of all ranks, which takes as long as starting them.
    found = [
        (r, entry) for r in records for entry in r.entries if entry.sequence_number and entry.peers
    ]
    if not found:
        raise ArgumentError("timeline: these ranks have exchanged nothing with each other yet")
    zero = min(entry.started for _, entry in found)
    last = max(entry.finished or record.written for record, entry in found)
    for record in records:
        # What it did before the oldest exchange that is kept is not known.
        free = 0.0 if record.complete else 1000 * (record.entries[0].started - zero)
        mine = [entry for of, entry in found if of is record]
        for entry in sorted(mine, key=lambda entry: entry.waited):
            name = f"{entry.name} #{entry.sequence_number}"
            name += " backward" * entry.is_backward
            receivers = [peer for peer, (sent, _) in entry.peers.items() if sent]
            about = name, f"{entry}; sends to ranks {receivers}"
            times = entry.started, entry.waited, entry.finished or record.written
            begun, waited, ended = (1000 * (time - zero) for time in times)
            yield Span(record.rank, _TRAVELS, begun, ended, *about)
            if entry.waited:
                yield Span(record.rank, _COMPUTES, free, waited)
                yield Span(record.rank, _WAITS, waited, ended, *about)
                free = ended
        yield Span(record.rank, _COMPUTES, free, 1000 * (last - zero))


def plot_timeline(records: Sequence[FlightRecord], ax: Axes | None = None) -> Axes:
    """Draw when each rank computed, when it waited, and below that when its messages travelled.

    Clocks of hosts may differ by some milliseconds.

    Args:
        records: Of all ranks, as ``flight_record()`` returns them.
        ax: Where to draw; ``None``: in a new figure.

    Raises:
        ArgumentError: The ranks have exchanged nothing.
        ContextError: matplotlib is not installed.
    """
    pyplot = import_pyplot("timeline")
    spans = list(_spans(records))
    if ax is None:
        size = (8, 1.2 + 0.6 * len(records))
        ax = pyplot.subplots(figsize=size, layout="constrained")[1]
    whole = max(span.ended for span in spans)
    for rank, kind, begun, ended, name, _ in spans:
        low, height = (rank + 0.16, 0.26) if kind == _TRAVELS else (rank - 0.4, 0.52)
        ax.broken_barh([(begun, ended - begun)], (low, height), color=_COLORS[kind], linewidth=0)
        if kind == _TRAVELS:
            room = 115 * (ended - begun) / whole  # in letters
            text = next((text for text in (name, name.split()[1]) if len(text) < room), "")
            # Of several at a time the last is on top, text and all.
            label = ax.text((begun + ended) / 2, rank + 0.28, text, zorder=1, size=7)
            label.set(color="white", ha="center", va="center")
    for kind, color in _COLORS.items():
        ax.bar(0, 0, color=color, label=kind)
    ax.legend(loc="lower center", bbox_to_anchor=(0.5, 1), ncols=len(_COLORS), frameon=False)
    ranks = sorted(record.rank for record in records)
    ax.set_yticks(ranks, [f"rank {rank}" for rank in ranks])
    ax.set(xlabel="milliseconds", xlim=(0, whole), ylim=(ranks[-1] + 0.5, ranks[0] - 0.5))
    ax.spines[["top", "right", "left"]].set_visible(False)
    return ax


def write_timeline(records: Sequence[FlightRecord], folder: Path) -> Iterator[Path]:
    """Write ``timeline.json``, for https://ui.perfetto.dev or chrome://tracing, and a picture.

    Yields:
        The path of each file once it is written.

    Raises:
        ArgumentError: The ranks have exchanged nothing.
        ContextError: There is no picture, since matplotlib is not installed.
    """
    events: list[dict[str, object]] = [
        {"ph": "M", "name": "process_name", "pid": r.rank, "args": {"name": f"rank {r.rank}"}}
        for r in records
    ]
    for number, (rank, kind, begun, ended, name, details) in enumerate(_spans(records)):
        start, end = round(1000 * begun), round(1000 * ended)  # whole: Perfetto drops overlaps
        title = f"{kind} in {name}" if name else kind
        event = {"name": title, "cat": kind, "pid": rank, "tid": rank, "ts": start}
        event["args"] = {"exchange": details} if details else {}
        if kind == _TRAVELS:  # in a row for each operation, or several if they are at a time
            event |= {"name": name.split()[0], "id2": {"local": number}}
            events += [{**event, "ph": "b"}, {**event, "ph": "e", "ts": end}]
        else:
            events.append({**event, "ph": "X", "dur": end - start})
    trace = folder / "timeline.json"
    trace.write_text(json.dumps({"traceEvents": events}))
    yield trace
    picture = folder / "timeline.png"
    pyplot = import_pyplot("timeline")
    plot_timeline(records)
    pyplot.savefig(picture, dpi=150)
    pyplot.close()
    yield picture
