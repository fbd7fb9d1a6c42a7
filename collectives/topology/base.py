"""What all topologies share, and the checks of what callers pass."""

from __future__ import annotations

import operator
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, SupportsIndex, TypeVar

import numpy as np

from ..errors import TopologyError

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from networkx import MultiDiGraph
    from numpy.typing import NDArray

    from .graph import Graph

T = TypeVar("T")

ROUNDING = 1e-9  # how far from 1 a sum of weights may be


@dataclass(frozen=True, slots=True)
class Topology(ABC):
    """A number of ranks and who is whose neighbor.

    The repr can be pasted and is the same on every rank: ranks compare it to find out whether they
    were given the same topology.

    Args:
        size: Number of ranks; they are ``0..size - 1``.
    """

    size: int

    @abstractmethod
    def to_graph(self) -> Graph:
        """Return the edges between neighbors, with weights."""

    def axis_index(self, axis: str | int | None, operation: str = "axis_index") -> int:
        """Return the position of an axis in ``axes`` and ``shape``.

        Args:
            axis: Name or index; ``None`` means the only axis.
            operation: What the text of the error starts with.

        Raises:
            TopologyError: There is no such axis. Only a Ring or a Mesh has axes.
        """
        kind = type(self).__name__
        raise TopologyError(
            f"{operation}: expected a Ring or a Mesh for axis={axis!r}, got a {kind} of"
            f" {self.size} ranks, which has no axes; use permute, neighbor_allreduce or gossip_"
        )

    def mixing_matrix(self) -> NDArray[np.float64]:
        """Return the matrix W of one step of averaging, x_i <- sum_j W[i, j] x_j.

        Its shape is (size, size); row i says what rank i takes from every rank.
        """
        graph = self.to_graph()
        weights, self_weights = graph.all_weights()
        matrix = np.diag(self_weights)
        for (source, destination), weight in zip(graph.edges, weights, strict=True):
            matrix[destination, source] += weight
        return matrix

    def is_doubly_stochastic(self) -> bool:
        """Return whether averaging keeps the mean: rows and columns sum to 1, nothing below 0."""
        matrix = self.mixing_matrix()
        return _sums_to_one(matrix, 0) and _sums_to_one(matrix, 1) and bool(matrix.min() >= 0)

    def spectral_gap(self) -> float:
        """Return 1 minus the second largest modulus among the mixing matrix' eigenvalues.

        In the long run, each step of averaging (each period of a Schedule) multiplies the distance
        from the average by 1 - gap. A gap of 0 means that some ranks never hear of each other.

        Raises:
            TopologyError: The weights of the ranks do not sum to 1.
        """
        matrix = self.mixing_matrix()
        if not (_sums_to_one(matrix, 0) or _sums_to_one(matrix, 1)):
            raise TopologyError(
                "spectral_gap: the weights of each rank, its own included, must sum to 1, got"
                f" {matrix.sum(axis=1)}; leave self_weights= out, or use graph.metropolis()"
            )
        if self.size == 1:
            return 1.0
        symmetric = bool((matrix == matrix.T).all())
        values = np.linalg.eigvalsh(matrix) if symmetric else np.linalg.eigvals(matrix)
        # Rounded, so that a gap of 0 is exactly 0; adding 0.0 turns -0.0 into 0.0.
        return round(1 - float(np.sort(np.abs(values))[-2]), 12) + 0.0

    def to_networkx(self) -> MultiDiGraph:
        """Return the edges as a networkx MultiDiGraph; networkx must be installed.

        The key of an edge is its number and its attribute ``weight`` its weight; the attribute
        ``self_weight`` of a node is what that rank keeps of its own value.
        """
        import networkx

        graph = self.to_graph()
        weights, self_weights = graph.all_weights()
        network = networkx.MultiDiGraph()
        for rank, own in enumerate(self_weights):
            network.add_node(rank, self_weight=own)
        for number, (edge, weight) in enumerate(zip(graph.edges, weights, strict=True)):
            network.add_edge(*edge, key=number, weight=weight)
        return network

    def plot(self, ax: Axes | None = None) -> Axes:
        """Draw ranks and the arrows between neighbors; matplotlib must be installed.

        A mesh of two axes is a grid: the first axis goes down, the second to the right, and grey
        numbers are the ranks that follow beyond the border. Everything else is a circle, and a
        Schedule one for each step. ``pyplot.savefig("ring.png")`` saves the picture.

        Args:
            ax: Where to draw; ``None``: in a new figure.

        Raises:
            ContextError: matplotlib is not installed.
        """
        from .plot import plot

        return plot(self, ax)

    def _check_rank(self, rank: SupportsIndex) -> int:
        remedy = "; a rank is the position in the topology, not the global rank"
        return integer(type(self).__name__, "rank", rank, 0, self.size - 1, remedy)


def integer(
    operation: str,
    what: str,
    value: SupportsIndex,
    low: float = -inf,
    high: float = inf,
    remedy: str = "",
) -> int:
    """Return ``value`` as a plain int; refuse what is no int or outside of ``low..high``.

    Integers of numpy are fine. A bool is refused: ``Ring(True)`` is always a mistake.
    """
    try:
        number = None if isinstance(value, bool) else operator.index(value)
    except TypeError:
        number = None
    if number is None or not low <= number <= high:
        limits = f" in {low}..{high}" if high < inf else f" >= {low}" if low > -inf else ""
        raise TopologyError(f"{operation}: {what} must be an int{limits}, got {value!r}{remedy}")
    return number


def sequence(operation: str, what: str, values: Iterable[T]) -> tuple[T, ...]:
    """Return ``values`` as a tuple; refuse strings and what has no order, such as a set."""
    if not isinstance(values, str | Set | Mapping):
        try:
            return tuple(values)
        except TypeError:  # not iterable
            pass
    raise TopologyError(f"{operation}: {what} must be a tuple or a list, got {values!r}")


def _sums_to_one(matrix: NDArray[np.float64], axis: int) -> bool:
    return bool(np.abs(matrix.sum(axis=axis) - 1).max() <= ROUNDING)
