"""Plots topologies. matplotlib is only imported on first use."""

from __future__ import annotations

import math
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from ..errors import ContextError

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_DARK = "#22384f"
_GRAY = "#5c6b7a"
_MARGIN = 0.8  # Padding around the ranks in a panel, in units of the spacing between ranks.
_POINTS_PER_INCH = 72


def import_pyplot() -> ModuleType:
    """Return ``matplotlib.pyplot``, or raise a ContextError that explains how to install it."""
    try:
        from matplotlib import pyplot
    except ImportError as error:
        raise ContextError(
            "plot: matplotlib is not installed. Install it with `pip install matplotlib`."
        ) from error
    return pyplot


def plot_edges(
    title: str,
    size: int,
    panels: list[set[tuple[int, int]]],
    *,
    columns: int | None,
    ax: Axes | None,
) -> Axes:
    """Draw each set of edges in its own panel, as a grid if ``columns`` is set or else a circle."""
    pyplot = import_pyplot()
    positions = _place_ranks(size, columns)
    left, bottom = positions.min(axis=0) - _MARGIN
    right, top = positions.max(axis=0) + _MARGIN
    panel_width = right - left
    height = top - bottom
    width = panel_width * len(panels)
    if ax is None:
        figsize = _figure_size(width, height)
        _, ax = pyplot.subplots(figsize=figsize, layout="constrained")
    diameter = _rank_diameter(ax, width, height)

    for step, edges in enumerate(panels):
        offset = step * panel_width
        shifted = np.add(positions, (offset, 0))
        _draw_edges(ax, edges, shifted, diameter, on_grid=columns is not None)
        _draw_ranks(ax, shifted, diameter)
        if len(panels) > 1:
            ax.text(offset, bottom + 0.1, f"step {step}", color=_GRAY, ha="center")
    ax.set_title(title, size="medium")
    ax.set_xlim(left, left + width)
    ax.set_ylim(bottom, top)
    ax.set_aspect("equal")
    ax.set_axis_off()
    return ax


def _place_ranks(size: int, columns: int | None) -> NDArray[Any]:
    """Return each rank's (x, y): on a grid if ``columns`` is set, and otherwise on a circle."""
    ranks = np.arange(size)
    if columns is not None:
        row, column = divmod(ranks, columns)
        return np.column_stack([column, -row])
    if size == 1:
        return np.zeros((1, 2))
    radius = 0.5 / math.sin(math.pi / size)  # This puts adjacent ranks one unit apart.
    angles = 2 * math.pi * ranks / size
    return radius * np.column_stack([np.sin(angles), np.cos(angles)])


def _figure_size(width: float, height: float) -> tuple[float, float]:
    """Return the figure size in inches for a ``width`` x ``height`` drawing plus its title."""
    longer_side = max(width, height)
    inches_per_unit = min(0.8, 12 / longer_side)
    figure_width = max(3.2, width * inches_per_unit)
    figure_height = height * inches_per_unit + 0.5
    return figure_width, figure_height


def _rank_diameter(ax: Axes, width: float, height: float) -> float:
    """Return the diameter of a rank's marker in points, small enough that markers don't touch."""
    bounds = ax.get_window_extent()
    pixels_per_unit = min(bounds.width / width, bounds.height / height)
    points_per_unit = _POINTS_PER_INCH / ax.figure.dpi * pixels_per_unit
    return min(22.0, 0.6 * points_per_unit)


def _draw_ranks(ax: Axes, positions: NDArray[Any], diameter: float) -> None:
    font_size = 0.4 * diameter
    for rank, (x, y) in enumerate(positions):
        ax.scatter(x, y, s=diameter**2, color=_DARK, zorder=2)
        ax.text(x, y, str(rank), color="white", ha="center", va="center", size=font_size)


def _draw_edges(
    ax: Axes,
    edges: set[tuple[int, int]],
    positions: NDArray[Any],
    diameter: float,
    *,
    on_grid: bool,
) -> None:
    """Draw an arrow for each edge. Two opposite edges share a double-headed arrow."""
    radius = diameter / 2
    line = {"color": _GRAY, "shrinkA": radius, "shrinkB": radius, "mutation_scale": radius}
    one_way = {**line, "arrowstyle": "-|>"}
    both_ways = {**line, "arrowstyle": "<|-|>"}
    wraparound = {**both_ways, "shrinkB": radius / 2}
    for source, destination in edges:
        start = positions[source]
        end = positions[destination]
        wraps_around = on_grid and math.dist(start, end) > 1
        has_reverse = (destination, source) in edges
        if source == destination:
            loop = ax.annotate("↻", start, (0, radius), textcoords="offset points")
            loop.set(color=_GRAY, ha="center", size=diameter)
        elif wraps_around:  # Draw a short arrow pointing off the grid, labeled with the peer.
            direction = (start - end) / math.dist(start, end)
            x, y = start + 0.6 * direction
            ax.annotate("", (x, y), start, arrowprops=wraparound)
            label = ax.text(x, y, str(destination))
            label.set(color=_GRAY, size=0.4 * diameter, ha="center", va="center")
        elif not has_reverse:
            ax.annotate("", end, start, arrowprops=one_way)
        elif source < destination:
            ax.annotate("", end, start, arrowprops=both_ways)
