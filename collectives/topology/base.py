"""The base class of all topologies, and argument validation."""

from __future__ import annotations

import operator
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, SupportsIndex, TypeVar

import numpy as np

from ..errors import TopologyError
from .plot import plot_edges

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from networkx import MultiDiGraph
    from numpy.typing import NDArray

    from .graph import Graph

T = TypeVar("T")

ROUNDING = 1e-9  # The tolerance for weights that must sum to 1.


@dataclass(frozen=True, slots=True)
class Topology(ABC):
    """A set of ranks and their neighbor relations.

    The ``repr`` is a valid Python expression. Ranks compare it to verify that they use the same
    topology.

    Args:
        size: The number of ranks, which are numbered from 0 to ``size - 1``.
    """

    size: int

    @abstractmethod
    def to_graph(self) -> Graph:
        """Return the topology as a graph with an edge from each rank to each of its neighbors."""

    def axis_index(self, axis: str | int | None, operation: str = "axis_index") -> int:
        """Return the position of an axis in ``axes`` and ``shape``.

        Args:
            axis: Name or index; ``None`` means the only axis.
            operation: The operation to name in error messages.

        Raises:
            TopologyError: There is no such axis. Only a Ring or a Mesh has axes.
        """
        kind = type(self).__name__
        raise TopologyError(
            f"{operation}: expected a Ring or a Mesh for axis={axis!r}, got a {kind} of"
            f" {self.size} ranks, which has no axes; use permute, neighbor_allreduce or gossip_"
        )

    def mixing_matrix(self) -> NDArray[np.float64]:
        """Return the matrix ``W`` of one averaging step, ``x[i] = sum_j W[i, j] * x[j]``.

        Its shape is ``(size, size)``.
        """
        graph = self.to_graph()
        weights, self_weights = graph.all_weights()
        matrix = np.diag(self_weights)
        for (source, destination), weight in zip(graph.edges, weights, strict=True):
            matrix[destination, source] += weight
        return matrix

    def is_doubly_stochastic(self) -> bool:
        """Return whether the mixing matrix is nonnegative and its rows and columns sum to 1.

        Averaging with such a matrix preserves the mean over ranks.
        """
        matrix = self.mixing_matrix()
        return _sums_to_one(matrix, 0) and _sums_to_one(matrix, 1) and bool(matrix.min() >= 0)

    def spectral_gap(self) -> float:
        """Return 1 minus the second largest eigenvalue magnitude of the mixing matrix.

        Asymptotically, each averaging step (each period of a ``Schedule``) multiplies the distance
        from consensus by ``1 - gap``. With a gap of 0, as in a disconnected graph, the ranks do not
        converge.

        Raises:
            TopologyError: Neither the rows nor the columns of the mixing matrix sum to 1.
        """
        matrix = self.mixing_matrix()
        if not (_sums_to_one(matrix, 0) or _sums_to_one(matrix, 1)):
            raise TopologyError(
                "spectral_gap: each rank's weights, including its self-weight, must sum to 1, got"
                f" {matrix.sum(axis=1)}; omit self_weights= or use graph.metropolis()"
            )
        if self.size == 1:
            return 1.0
        symmetric = bool((matrix == matrix.T).all())
        values = np.linalg.eigvalsh(matrix) if symmetric else np.linalg.eigvals(matrix)
        # Rounding makes a zero gap exact, and adding 0.0 turns -0.0 into 0.0.
        return round(1 - float(np.sort(np.abs(values))[-2]), 12) + 0.0

    def to_networkx(self) -> MultiDiGraph:
        """Convert the topology to a ``networkx.MultiDiGraph``. Requires networkx.

        Each edge has its index as its key and a ``weight`` attribute. Each node has a
        ``self_weight`` attribute.
        """
        import networkx

        graph = self.to_graph()
        weights, self_weights = graph.all_weights()
        network = networkx.MultiDiGraph()
        for rank, own in enumerate(self_weights):
            network.add_node(rank, self_weight=own)
        for index, (edge, weight) in enumerate(zip(graph.edges, weights, strict=True)):
            network.add_edge(*edge, key=index, weight=weight)
        return network

    def plot(self, ax: Axes | None = None) -> Axes:
        """Draw the ranks and the edges between them. Requires matplotlib.

        A 2-D mesh is drawn as a grid whose first axis points down, with wraparound neighbors
        labeled in gray. Other topologies are drawn on a circle, one per step for a ``Schedule``.

        Args:
            ax: The axes to draw on. By default, a new figure is created.

        Raises:
            ContextError: matplotlib is not installed.
        """
        title = repr(self) if len(repr(self)) < 40 else type(self).__name__
        panels = [set(graph.edges) for graph in self._graphs_to_plot()]
        return plot_edges(title, self.size, panels, self._grid_columns(), ax)

    def _graphs_to_plot(self) -> list[Graph]:
        return [self.to_graph()]

    def _grid_columns(self) -> int | None:
        """Return the number of columns in a plot, or ``None`` for a circular layout."""
        return None

    def _check_rank(self, rank: SupportsIndex) -> int:
        remedy = "; a rank is the position in the topology, not the global rank"
        return check_int(type(self).__name__, "rank", rank, 0, self.size - 1, remedy)


def check_int(
    operation: str,
    name: str,
    value: SupportsIndex,
    low: float = -inf,
    high: float = inf,
    remedy: str = "",
) -> int:
    """Return ``value`` as an int, or raise if it is not an integer in ``[low, high]``.

    NumPy integers are accepted. Booleans are rejected because ``Ring(True)`` is always a mistake.
    """
    try:
        number = None if isinstance(value, bool) else operator.index(value)
    except TypeError:
        number = None
    if number is None or not low <= number <= high:
        limits = f" in {low}..{high}" if high < inf else f" >= {low}" if low > -inf else ""
        raise TopologyError(f"{operation}: {name} must be an int{limits}, got {value!r}{remedy}")
    return number


def check_sequence(operation: str, name: str, values: Iterable[T]) -> tuple[T, ...]:
    """Return ``values`` as a tuple, or raise if it is a string, a set, a mapping or a scalar."""
    if not isinstance(values, str | Set | Mapping):
        try:
            return tuple(values)
        except TypeError:  # The value is not iterable.
            pass
    raise TopologyError(f"{operation}: {name} must be a tuple or a list, got {values!r}")


def _sums_to_one(matrix: NDArray[np.float64], axis: int) -> bool:
    return bool(np.abs(matrix.sum(axis=axis) - 1).max() <= ROUNDING)
