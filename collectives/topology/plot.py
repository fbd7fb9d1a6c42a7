"""Drawings of topologies. matplotlib is imported only when something is drawn."""

from __future__ import annotations

import math
from types import ModuleType
from typing import TYPE_CHECKING

from ..errors import ContextError
from .mesh import Cartesian
from .schedule import Schedule

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from .base import Topology

_DARK, _GREY = "#22384f", "#5c6b7a"


def import_pyplot(operation: str) -> ModuleType:
    """Return ``matplotlib.pyplot``, or raise a ContextError that says what to install."""
    try:
        from matplotlib import pyplot
    except ImportError as error:
        raise ContextError(
            f"{operation}: needs matplotlib, which is not installed: pip install matplotlib"
        ) from error
    return pyplot


def plot(topology: Topology, ax: Axes | None = None) -> Axes:
    """Draw a topology: see :meth:`Topology.plot`."""
    pyplot = import_pyplot("plot")
    size = topology.size
    if isinstance(topology, Schedule):
        graphs = [topology[step] for step in range(topology.period or 3)]
    else:
        graphs = [topology.to_graph()]
    mesh = topology if isinstance(topology, Cartesian) and len(topology.shape) == 2 else None
    if mesh:
        places = [(float(x), -float(y)) for y, x in map(mesh.coords, range(size))]
    else:  # on a circle, neighbors 1 apart
        radius = 0.5 / math.sin(math.pi / size) if size > 1 else 0.0
        turns = [2 * math.pi * rank / size for rank in range(size)]
        places = [(radius * math.sin(turn), radius * math.cos(turn)) for turn in turns]
    xs, ys = zip(*places, strict=True)
    width, height = (max(xs) - min(xs) + 1.6) * len(graphs), max(ys) - min(ys) + 1.6
    if ax is None:
        inches = min(0.8, 12 / max(width, height))  # between neighbors
        figsize = (max(3.2, width * inches), height * inches + 0.5)
        ax = pyplot.subplots(figsize=figsize, layout="constrained")[1]
    room = ax.get_window_extent()
    points = 72 / ax.figure.dpi * min(room.width / width, room.height / height)
    across = min(22.0, 0.6 * points)  # of a rank
    for step, graph in enumerate(graphs):
        moved = [(x + step * width / len(graphs), y) for x, y in places]
        _draw_edges(ax, set(graph.edges), moved, across, on_grid=mesh is not None)
        for rank, (x, y) in enumerate(moved):
            ax.scatter(x, y, s=across**2, color=_DARK, zorder=2)
            ax.text(x, y, str(rank), color="white", ha="center", va="center", size=0.4 * across)
        if len(graphs) > 1:
            middle = step * width / len(graphs)
            ax.text(middle, min(ys) - 0.7, f"step {step}", color=_GREY, ha="center")
    text = repr(topology)
    ax.set_title(text if len(text) < 40 else type(topology).__name__, size="medium")
    left, low = min(xs) - 0.8, min(ys) - 0.8
    ax.set(aspect="equal", xlim=(left, left + width), ylim=(low, low + height))
    ax.set_axis_off()
    return ax


def _draw_edges(
    ax: Axes,
    edges: set[tuple[int, int]],
    places: list[tuple[float, float]],
    across: float,
    *,
    on_grid: bool,
) -> None:
    """Draw an arrow for each edge, or one with two heads where there is one each way."""
    line = {"color": _GREY, "shrinkA": across / 2, "shrinkB": across / 2}
    line["mutation_scale"] = across / 2
    for source, destination in edges:
        (x, y), (u, v) = places[source], places[destination]
        both = (destination, source) in edges
        far = math.dist((x, y), (u, v))
        if source == destination:
            above = ax.annotate("↻", (x, y), (0, across / 2), textcoords="offset points")
            above.set(color=_GREY, ha="center", size=across)
        elif on_grid and far > 1:  # round the mesh: the peer is named beyond the border
            end = x - 0.6 * (u - x) / far, y - 0.6 * (v - y) / far
            arrow = {**line, "arrowstyle": "<|-|>", "shrinkB": across / 4}
            ax.annotate("", end, (x, y), arrowprops=arrow)
            beyond = ax.text(*end, str(destination), color=_GREY, size=0.4 * across)
            beyond.set(ha="center", va="center")
        elif source < destination or not both:
            arrow = {**line, "arrowstyle": "<|-|>" if both else "-|>"}
            ax.annotate("", (u, v), (x, y), arrowprops=arrow)
