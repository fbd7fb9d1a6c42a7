"""Plotting of topologies. matplotlib is imported on first use."""

from __future__ import annotations

import math
from types import ModuleType
from typing import TYPE_CHECKING

from ..errors import ContextError

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_DARK, _GRAY = "#22384f", "#5c6b7a"


def import_pyplot(operation: str) -> ModuleType:
    """Return ``matplotlib.pyplot``, or raise a ContextError that says what to install."""
    try:
        from matplotlib import pyplot
    except ImportError as error:
        raise ContextError(
            f"{operation}: matplotlib is not installed; run pip install matplotlib"
        ) from error
    return pyplot


def plot_edges(
    title: str, size: int, panels: list[set[tuple[int, int]]], columns: int | None, ax: Axes | None
) -> Axes:
    """Draw each set of edges in its own panel, on a grid or, without ``columns``, on a circle."""
    pyplot = import_pyplot("plot")
    if columns:
        positions = [(float(rank % columns), -float(rank // columns)) for rank in range(size)]
    else:  # The radius puts adjacent ranks one unit apart.
        radius = 0.5 / math.sin(math.pi / size) if size > 1 else 0.0
        angles = [2 * math.pi * rank / size for rank in range(size)]
        positions = [(radius * math.sin(angle), radius * math.cos(angle)) for angle in angles]
    xs, ys = zip(*positions, strict=True)
    width, height = (max(xs) - min(xs) + 1.6) * len(panels), max(ys) - min(ys) + 1.6
    if ax is None:
        inches_per_unit = min(0.8, 12 / max(width, height))
        figsize = (max(3.2, width * inches_per_unit), height * inches_per_unit + 0.5)
        ax = pyplot.subplots(figsize=figsize, layout="constrained")[1]
    bounds = ax.get_window_extent()
    points = 72 / ax.figure.dpi * min(bounds.width / width, bounds.height / height)
    diameter = min(22.0, 0.6 * points)
    for step, edges in enumerate(panels):
        shifted = [(x + step * width / len(panels), y) for x, y in positions]
        _draw_edges(ax, edges, shifted, diameter, on_grid=columns is not None)
        for rank, (x, y) in enumerate(shifted):
            ax.scatter(x, y, s=diameter**2, color=_DARK, zorder=2)
            ax.text(x, y, str(rank), color="white", ha="center", va="center", size=0.4 * diameter)
        if len(panels) > 1:
            middle = step * width / len(panels)
            ax.text(middle, min(ys) - 0.7, f"step {step}", color=_GRAY, ha="center")
    ax.set_title(title, size="medium")
    left, low = min(xs) - 0.8, min(ys) - 0.8
    ax.set(aspect="equal", xlim=(left, left + width), ylim=(low, low + height))
    ax.set_axis_off()
    return ax


def _draw_edges(
    ax: Axes,
    edges: set[tuple[int, int]],
    positions: list[tuple[float, float]],
    diameter: float,
    *,
    on_grid: bool,
) -> None:
    """Draw an arrow for each edge. Two opposite edges share a double-headed arrow."""
    line = {"color": _GRAY, "shrinkA": diameter / 2, "shrinkB": diameter / 2}
    line["mutation_scale"] = diameter / 2
    for source, destination in edges:
        (x, y), (u, v) = positions[source], positions[destination]
        bidirectional = (destination, source) in edges
        distance = math.dist((x, y), (u, v))
        if source == destination:
            loop = ax.annotate("↻", (x, y), (0, diameter / 2), textcoords="offset points")
            loop.set(color=_GRAY, ha="center", size=diameter)
        elif on_grid and distance > 1:  # A wraparound edge ends in a label outside the grid.
            end = x - 0.6 * (u - x) / distance, y - 0.6 * (v - y) / distance
            arrow = {**line, "arrowstyle": "<|-|>", "shrinkB": diameter / 4}
            ax.annotate("", end, (x, y), arrowprops=arrow)
            label = ax.text(*end, str(destination), color=_GRAY, size=0.4 * diameter)
            label.set(ha="center", va="center")
        elif source < destination or not bidirectional:
            arrow = {**line, "arrowstyle": "<|-|>" if bidirectional else "-|>"}
            ax.annotate("", (u, v), (x, y), arrowprops=arrow)
