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
        is_nonnegative = bool(matrix.min() >= 0)
        return is_nonnegative and _rows_sum_to_one(matrix) and _columns_sum_to_one(matrix)

    def spectral_gap(self) -> float:
        """Return 1 minus the second largest eigenvalue magnitude of the mixing matrix.

        Asymptotically, each averaging step (each period of a ``Schedule``) multiplies the distance
        from consensus by ``1 - gap``. With a gap of 0, as in a disconnected graph, the ranks do not
        converge.

        Raises:
            TopologyError: Neither the rows nor the columns of the mixing matrix sum to 1.
        """
        matrix = self.mixing_matrix()
        if not _rows_sum_to_one(matrix) and not _columns_sum_to_one(matrix):
            raise TopologyError(
                "spectral_gap: each rank's weights, including its self-weight, must sum to 1, got"
                f" {matrix.sum(axis=1)}; omit self_weights= or use graph.metropolis()"
            )
        if self.size == 1:
            return 1.0
        if np.array_equal(matrix, matrix.T):
            magnitudes = np.abs(np.linalg.eigvalsh(matrix))
        else:
            magnitudes = np.abs(np.linalg.eigvals(matrix))
        magnitudes.sort()
        second_largest = float(magnitudes[-2])
        gap = round(1 - second_largest, 12)  # Rounding makes a zero gap exact.
        return gap + 0.0  # This turns -0.0 into 0.0.

    def to_networkx(self) -> MultiDiGraph:
        """Convert the topology to a ``networkx.MultiDiGraph``. Requires networkx.

        Each edge has its index as its key and a ``weight`` attribute. Each node has a
        ``self_weight`` attribute.
        """
        import networkx

        graph = self.to_graph()
        weights, self_weights = graph.all_weights()
        network = networkx.MultiDiGraph()
        for rank, self_weight in enumerate(self_weights):
            network.add_node(rank, self_weight=self_weight)
        for index, (source, destination) in enumerate(graph.edges):
            network.add_edge(source, destination, key=index, weight=weights[index])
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
        title = repr(self)
        if len(title) >= 40:
            title = type(self).__name__
        panels = [set(graph.edges) for graph in self._graphs_to_plot()]
        return plot_edges(title, self.size, panels, columns=self._grid_columns(), ax=ax)

    def _graphs_to_plot(self) -> list[Graph]:
        return [self.to_graph()]

    def _grid_columns(self) -> int | None:
        """Return the number of columns in a plot, or ``None`` for a circular layout."""
        return None

    def _check_rank(self, rank: SupportsIndex) -> int:
        remedy = "; a rank is the position in the topology, not the global rank"
        kind = type(self).__name__
        return check_int(kind, "rank", rank, low=0, high=self.size - 1, remedy=remedy)


def check_int(
    operation: str,
    name: str,
    value: SupportsIndex,
    *,
    low: float = -inf,
    high: float = inf,
    remedy: str = "",
) -> int:
    """Return ``value`` as an int, or raise if it is not an integer in ``[low, high]``.

    NumPy integers are accepted. Booleans are rejected because ``Ring(True)`` is always a mistake.
    """
    try:
        number = operator.index(value)
    except TypeError:
        number = None
    is_bool = isinstance(value, bool)
    if number is not None and not is_bool and low <= number <= high:
        return number
    expected = "an int"
    if high < inf:
        expected += f" in {low}..{high}"
    elif low > -inf:
        expected += f" >= {low}"
    raise TopologyError(f"{operation}: {name} must be {expected}, got {value!r}{remedy}")


def check_sequence(operation: str, name: str, values: Iterable[T]) -> tuple[T, ...]:
    """Return ``values`` as a tuple, or raise if it is a string, a set, a mapping or a scalar."""
    if not isinstance(values, (str, Set, Mapping)):  # In torch 2.9, Dynamo cannot trace a union.
        try:
            return tuple(values)
        except TypeError:  # The value is not iterable.
            pass
    raise TopologyError(f"{operation}: {name} must be a tuple or a list, got {values!r}")


def _rows_sum_to_one(matrix: NDArray[np.float64]) -> bool:
    row_sums = matrix.sum(axis=1)
    errors = np.abs(row_sums - 1)
    return bool(errors.max() <= ROUNDING)


def _columns_sum_to_one(matrix: NDArray[np.float64]) -> bool:
    return _rows_sum_to_one(matrix.T)
