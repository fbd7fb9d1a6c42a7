"""Defines the ``Topology`` base class, and ``Graph``, which rings and meshes convert to."""

from __future__ import annotations

import math
import operator
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import FrozenInstanceError
from math import inf
from typing import TYPE_CHECKING, Any, ClassVar, SupportsFloat, SupportsIndex

import numpy as np
from numpy.typing import NDArray

from ..errors import TopologyError
from ._plot import plot_edges

if TYPE_CHECKING:
    import matplotlib.axes
    import networkx

# These aliases are evaluated lazily, so get_type_hints doesn't need the optional packages.
type Axes = matplotlib.axes.Axes
type NetworkxGraph = networkx.Graph[Any]
type MultiDiGraph = networkx.MultiDiGraph[int]

type Edges = tuple[tuple[int, int], ...]
type Weights = tuple[float, ...]
# LightningCLI only parses a number if the annotation includes the built-in type. With a `type`
# statement, its help would only show the alias's name.
Integer = int | SupportsIndex
Real = float | SupportsFloat
WEIGHT_TOLERANCE = 1e-9  # The tolerance for weights that must sum to 1.


# Not a dataclass: OmegaConf, Lightning's loggers and LightningCLI take those apart field by field.
class Topology(ABC):
    """Describes a set of ranks and which of them are neighbors.

    A topology's ``repr`` is a valid Python expression. Ranks compare their reprs to verify that
    they're using the same topology.

    Args:
        size: The number of ranks, which are numbered from 0 to ``size - 1``.
    """

    size: int
    _legacy_state: ClassVar[tuple[str, ...]]  # The attributes that older pickles store as a list.

    def __init__(self, size: int) -> None:
        object.__setattr__(self, "size", size)

    @abstractmethod
    def to_graph(self) -> Graph:
        """Return the topology as a graph with an edge from each rank to each of its neighbors."""

    def mixing_matrix(self) -> NDArray[np.float64]:
        """Return the matrix ``W`` for one averaging step, ``x[i] = sum_j W[i, j] * x[j]``.

        Its shape is ``(size, size)``.
        """
        graph = self.to_graph()
        weights, self_weights = graph._all_weights()
        matrix = np.diag(self_weights)
        for (source, destination), weight in zip(graph.edges, weights, strict=True):
            matrix[destination, source] += weight
        return matrix

    def is_doubly_stochastic(self) -> bool:
        """Return whether the mixing matrix is nonnegative and its rows and columns sum to 1.

        If so, averaging preserves the mean across ranks.
        """
        matrix = self.mixing_matrix()
        is_nonnegative = bool(matrix.min() >= 0)
        return is_nonnegative and _rows_sum_to_one(matrix) and _columns_sum_to_one(matrix)

    def spectral_gap(self) -> float:
        """Return 1 minus the second largest eigenvalue magnitude of the mixing matrix.

        Asymptotically, each averaging step (or each period, for a ``Schedule``) multiplies the
        distance from consensus by ``1 - gap``. If the gap is 0, e.g. in a disconnected graph, the
        ranks won't converge.

        Raises:
            TopologyError: Neither the rows nor the columns of the mixing matrix sum to 1.
        """
        matrix = self.mixing_matrix()
        if not _rows_sum_to_one(matrix) and not _columns_sum_to_one(matrix):
            raise TopologyError(
                "spectral_gap: each rank's weights, including its self-weight, must sum to 1, got"
                f" {matrix.sum(axis=1)}. If you omit self_weights=, each self-weight becomes 1"
                " minus the rank's incoming weights."
            )
        if self.size == 1:
            return 1.0
        if np.array_equal(matrix, matrix.T):
            magnitudes = np.abs(np.linalg.eigvalsh(matrix))
        else:
            magnitudes = np.abs(np.linalg.eigvals(matrix))
        magnitudes.sort()
        second_largest = float(magnitudes[-2])
        gap = round(1 - second_largest, 12)  # Round so that a zero gap comes out as exactly 0.
        return gap + 0.0  # This turns -0.0 into 0.0.

    def to_networkx(self) -> MultiDiGraph:
        """Convert the topology to a ``networkx.MultiDiGraph``. Requires networkx.

        Each edge is keyed by its index and has a ``weight`` attribute. Each node has a
        ``self_weight`` attribute.
        """
        import networkx

        graph = self.to_graph()
        weights, self_weights = graph._all_weights()
        network = networkx.MultiDiGraph()
        for rank, self_weight in enumerate(self_weights):
            network.add_node(rank, self_weight=self_weight)
        for index, (source, destination) in enumerate(graph.edges):
            network.add_edge(source, destination, key=index, weight=weights[index])
        return network

    def plot(self, ax: Axes | None = None) -> Axes:
        """Draw the ranks and the edges between them. Requires matplotlib.

        A 2-D mesh is drawn as a grid with its first axis pointing down and wraparound neighbors
        labeled in gray. Other topologies are drawn as a circle. A ``Schedule`` gets one circle per
        step.

        Args:
            ax: The axes to draw on. By default, a new figure is created.

        Raises:
            ContextError: matplotlib is not installed.
        """
        title = repr(self)
        if len(title) >= 40:
            title = type(self).__name__
        panels = [set(graph.edges) for graph in self._all_graphs()]
        return plot_edges(title, self.size, panels, columns=self._grid_columns(), ax=ax)

    def _all_graphs(self) -> list[Graph]:
        """Return the graph for each step in a period. Only a ``Schedule`` has more than one."""
        return [self.to_graph()]

    def _grid_columns(self) -> int | None:
        """Return the number of columns in a plot, or ``None`` for a circular layout."""
        return None

    def _check_rank(self, rank: SupportsIndex) -> int:
        hint = ". Pass the rank within the topology, not the global rank."
        kind = type(self).__name__
        return check_int(kind, "rank", rank, low=0, high=self.size - 1, hint=hint)

    def _key(self) -> tuple[object, ...]:
        """Return the values that define the topology."""
        return (self.size,)

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and self._key() == other._key()

    def __hash__(self) -> int:
        return hash(self._key())

    def __setstate__(self, state: dict[str, object] | list[object]) -> None:
        if isinstance(state, list):
            state = dict(zip(self._legacy_state, state, strict=True))
        vars(self).update(state)

    if not TYPE_CHECKING:  # Otherwise, type checkers would allow assigning to any attribute.

        def __setattr__(self, name, _value=None):
            raise FrozenInstanceError(f"cannot change {name!r}, because topologies are immutable")

        __delattr__ = __setattr__


def check_int(
    operation: str,
    name: str,
    value: SupportsIndex,
    *,
    low: float = -inf,
    high: float = inf,
    hint: str = "",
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
    raise TopologyError(f"{operation}: {name} must be {expected}, got {value!r}{hint}")


def check_sequence[T](operation: str, name: str, values: Iterable[T]) -> tuple[T, ...]:
    """Return ``values`` as a tuple, or raise if it is a string, a set, a mapping or a scalar."""
    if not isinstance(values, (str, Set, Mapping)):
        try:
            return tuple(values)
        except TypeError:  # The value is not iterable.
            pass
    raise TopologyError(f"{operation}: {name} must be a tuple or a list, got {values!r}")


def _rows_sum_to_one(matrix: NDArray[np.float64]) -> bool:
    return np.allclose(matrix.sum(axis=1), 1, rtol=0, atol=WEIGHT_TOLERANCE)


def _columns_sum_to_one(matrix: NDArray[np.float64]) -> bool:
    return _rows_sum_to_one(matrix.T)


class Graph(Topology):
    """A topology defined by a list of directed edges.

    Edges are identified by their position in the list, so all ranks must use the same order.

    In each averaging step, a rank multiplies its own value by ``self_weights[rank]`` and adds the
    weighted sum of the values on its incoming edges. In an unweighted graph, all of these values
    get equal weight.

    For standard graphs such as stars, grids and hypercubes, see :meth:`from_networkx`.

    Args:
        size: The number of ranks.
        edges: ``(src, dst)`` pairs. Parallel edges and self-loops are allowed.
        weights: One weight per edge, or ``None`` for an unweighted graph.
        self_weights: The weight of each rank's own value. Requires ``weights``. Defaults to 1 minus
            the sum of the rank's incoming weights.

    Raises:
        TopologyError: An edge is not a pair of ranks, the number of weights is wrong, a weight is
            not finite, or a default self-weight would be negative.

    Example:
        >>> graph = Graph(3, [(0, 1), (0, 2)])
        >>> graph.destinations(0), graph.sources(2)
        ((1, 2), (0,))
        >>> graph.reverse()
        Graph(3, ((1, 0), (2, 0)))
        >>> Graph(2, [(0, 1), (1, 0)], weights=[0.25, 0.25]).mixing_matrix().tolist()
        [[0.75, 0.25], [0.25, 0.75]]

    Source: MPI_Dist_graph_create_adjacent; BlueFog's topologies.
    """

    edges: Edges
    weights: Weights | None
    self_weights: Weights | None
    _short_repr = ""  # For example "Graph.complete(4)"; empty if unnamed.
    _legacy_state = ("size", "edges", "weights", "self_weights", "_short_repr")

    def __init__(
        self,
        size: Integer,
        edges: Sequence[tuple[Integer, Integer]],
        weights: Sequence[Real] | None = None,
        self_weights: Sequence[Real] | None = None,
    ) -> None:
        size = check_int("Graph", "size", size, low=1)
        pairs = _check_edges(edges, size)
        if weights is None and self_weights is not None:
            raise TopologyError(
                f"Graph: self_weights= requires weights=, got only {self_weights!r}. Pass both."
            )
        if weights is not None:
            weights = _check_weights("weights", weights, count=len(pairs))
        if self_weights is not None:
            self_weights = _check_weights("self_weights", self_weights, count=size)
        self._init_fields(size, pairs, weights, self_weights)

    def _init_fields(
        self,
        size: int,
        edges: Iterable[tuple[int, int]],
        weights: Iterable[float] | None,
        self_weights: Iterable[float] | None,
    ) -> None:
        """Initialize the fields without validating them."""
        edges = tuple(edges)
        if weights is not None:
            weights = tuple(weights)
            if self_weights is None:
                self_weights = _default_self_weights(size, edges, weights)
            self_weights = tuple(self_weights)
        # Topologies are immutable, so normal assignment would raise an error.
        object.__setattr__(self, "size", size)
        object.__setattr__(self, "edges", edges)
        object.__setattr__(self, "weights", weights)
        object.__setattr__(self, "self_weights", self_weights)

    # ---- standard graphs -------------------------------------------------------------------------

    @staticmethod
    def exponential(size: Integer) -> Graph:
        """Return a uniformly weighted graph with edges from each rank to ``rank + 2**k``.

        Its spectral gap is ``2 / (1 + ceil(log2(size)))`` for even sizes.

        Source: Ying et al., "Exponential Graph is Provably Efficient", 2021.
        """
        size = check_int("Graph.exponential", "size", size, low=1)
        hops = powers_of_two(size)
        return _circulant(size, hops, name=f"Graph.exponential({size})")

    @staticmethod
    def complete(size: Integer) -> Graph:
        """Return a fully connected graph, on which one averaging step computes the exact mean."""
        size = check_int("Graph.complete", "size", size, low=1)
        hops = range(1, size)
        return _circulant(size, hops, name=f"Graph.complete({size})")

    @staticmethod
    def from_networkx(network: NetworkxGraph, *, weight: str | None = None) -> Graph:
        """Convert a networkx graph whose nodes are the integers 0 to ``size - 1``.

        Args:
            network: The graph. Each undirected edge becomes two directed edges. Edges are sorted,
                so their insertion order does not matter.
            weight: The name of the edge attribute to use as the weight, or ``None`` for an
                unweighted graph.

        Raises:
            TopologyError: A node isn't a valid rank, or an edge is missing the weight attribute.

        Example:
            >>> import networkx
            >>> Graph.from_networkx(networkx.star_graph(2))
            Graph(3, ((0, 1), (0, 2), (1, 0), (2, 0)))
        """
        try:
            nodes = list(network.nodes)
            directed = network.to_directed(as_view=True)
            edges = list(directed.edges(data=weight))  # (source, destination, weight or None)
        except (AttributeError, TypeError) as error:
            raise TopologyError(
                f"Graph.from_networkx: expected a networkx graph, got {network!r}. To build a"
                " graph from pairs of ranks, use Graph(size, edges). Its edges are directed, so"
                " list both (a, b) and (b, a) for an undirected graph."
            ) from error
        size = len(nodes)
        hint = (
            ". To assign ranks to the nodes in sorted order, use"
            " networkx.convert_node_labels_to_integers(network, ordering='sorted')."
        )
        for node in nodes:
            check_int("Graph.from_networkx", "every node", node, low=0, high=size - 1, hint=hint)
        for source, destination, value in edges:
            if weight is not None and value is None:
                raise TopologyError(
                    f"Graph.from_networkx: every edge must have a {weight!r} attribute, but"
                    f" {source}->{destination} doesn't. Set it on that edge."
                )
        edges.sort()
        pairs = [(source, destination) for source, destination, _ in edges]
        if weight is None:
            return Graph(size, pairs)
        weights = [value for _, _, value in edges]
        return Graph(size, pairs, weights)

    # ---- edges and weights -----------------------------------------------------------------------

    def sources(self, rank: SupportsIndex) -> tuple[int, ...]:
        """Return the source of each incoming edge of ``rank``, in edge order."""
        rank = self._check_rank(rank)
        return tuple(source for source, destination in self.edges if destination == rank)

    def destinations(self, rank: SupportsIndex) -> tuple[int, ...]:
        """Return the destination of each outgoing edge of ``rank``, in edge order."""
        rank = self._check_rank(rank)
        return tuple(destination for source, destination in self.edges if source == rank)

    def reverse(self) -> Graph:
        """Return the graph with every edge reversed, preserving edge order and weights.

        For a weighted graph, this transposes the mixing matrix.
        """
        edges = [(destination, source) for source, destination in self.edges]
        return make_graph(self.size, edges, self.weights, self.self_weights)

    def to_graph(self) -> Graph:
        """Return the graph itself."""
        return self

    def _all_weights(self) -> tuple[Weights, Weights]:
        """Return the edge weights and the self-weights.

        In an unweighted graph, a rank gives a weight of ``1 / (in_degree + 1)`` to itself and to
        each source.
        """
        if self.weights is not None and self.self_weights is not None:
            return self.weights, self.self_weights
        degrees = self._in_degrees()
        # Each rank averages its own value with one value per source.
        value_counts = [degrees[rank] + 1 for rank in range(self.size)]
        self_weights = tuple(1 / count for count in value_counts)
        weights = tuple(self_weights[destination] for _, destination in self.edges)
        return weights, self_weights

    def _in_degrees(self) -> Counter[int]:
        return Counter(destination for _, destination in self.edges)

    def metropolis(self) -> Graph:
        """Return the graph with Metropolis weights, ``1 / (1 + max(degree[i], degree[j]))``.

        Averaging with these weights preserves the mean across ranks.

        Raises:
            TopologyError: An edge has no reverse edge.

        Source: Xiao and Boyd, "Fast linear iterations for distributed averaging", 2004.
        """
        counts = Counter(self.edges)
        for (source, destination), count in counts.items():
            reverse_count = counts[destination, source]
            if reverse_count != count:
                raise TopologyError(
                    f"Graph.metropolis: every edge must have a reverse edge, got {count} of"
                    f" {source}->{destination} and {reverse_count} of {destination}->{source}. If"
                    " the graph is meant to be undirected, add the missing edges. Otherwise, pass"
                    " weights= to Graph instead."
                )
        degrees = self._in_degrees()
        weights = []
        for source, destination in self.edges:
            larger_degree = max(degrees[source], degrees[destination])
            weights.append(1 / (1 + larger_degree))
        return make_graph(self.size, self.edges, weights)

    def _key(self) -> tuple[object, ...]:
        return self.size, self.edges, self.weights, self.self_weights

    def __hash__(self) -> int:
        # Graphs are used as cache keys and can have thousands of edges, so only hash the first few.
        first_edges = self.edges[:8]
        return hash((self.size, len(self.edges), first_edges))

    def __repr__(self) -> str:
        if self._short_repr:
            return self._short_repr
        arguments = f"{self.size}, {self.edges!r}"
        if self.weights is not None:
            arguments += f", {self.weights!r}, {self.self_weights!r}"
        return f"Graph({arguments})"


def make_graph(
    size: int,
    edges: Iterable[tuple[int, int]],
    weights: Iterable[float] | None = None,
    self_weights: Iterable[float] | None = None,
) -> Graph:
    """Build a ``Graph`` from trusted arguments, skipping the comparatively slow validation."""
    graph = Graph.__new__(Graph)
    graph._init_fields(size, edges, weights, self_weights)
    return graph


def powers_of_two(size: int) -> list[int]:
    """Return the powers of two that are less than ``size``."""
    count = (size - 1).bit_length()
    return [2**exponent for exponent in range(count)]


def shifted_edges(size: int, hop: int) -> list[tuple[int, int]]:
    """Return an edge from every rank to ``rank + hop``, wrapping around."""
    return [(rank, (rank + hop) % size) for rank in range(size)]


def _circulant(size: int, hops: Iterable[int], name: str) -> Graph:
    """Return a uniformly weighted graph where every rank sends to ``rank + hop`` for each hop."""
    edges = []
    for hop in hops:
        edges += shifted_edges(size, hop)
    weights, self_weights = make_graph(size, edges)._all_weights()
    graph = make_graph(size, edges, weights, self_weights)
    object.__setattr__(graph, "_short_repr", name)
    return graph


def _check_edges(edges: Sequence[Sequence[SupportsIndex]], size: int) -> Edges:
    given = check_sequence("Graph", "edges", edges)
    last_rank = size - 1
    pairs = []
    for index, edge in enumerate(given):
        ends = check_sequence("Graph", f"edge {index}", edge)
        if len(ends) != 2:
            raise TopologyError(f"Graph: edge {index} must be (src, dst), got {ends!r}")
        name = f"each end of edge {index}"
        source = check_int("Graph", name, ends[0], low=0, high=last_rank)
        destination = check_int("Graph", name, ends[1], low=0, high=last_rank)
        pairs.append((source, destination))
    return tuple(pairs)


def _check_weights(name: str, values: Sequence[SupportsFloat], count: int) -> Weights:
    given = check_sequence("Graph", name, values)
    try:
        weights = tuple(map(float, given))
    except TypeError, ValueError:
        weights = (math.nan,)  # The check below rejects NaN.
    are_finite = all(map(math.isfinite, weights))
    if len(weights) != count or not are_finite:
        raise TopologyError(f"Graph: {name} must be {count} finite numbers, got {values!r}")
    return weights


def _default_self_weights(size: int, edges: Edges, weights: Weights) -> Weights:
    """Return each rank's default self-weight: 1 minus the sum of its incoming weights."""
    incoming: list[list[float]] = [[] for _ in range(size)]
    for (_, destination), weight in zip(edges, weights, strict=True):
        incoming[destination].append(weight)
    totals = [math.fsum(rank_weights) for rank_weights in incoming]
    largest = max(totals)
    if largest > 1 + WEIGHT_TOLERANCE:
        raise TopologyError(
            f"Graph: each rank's incoming weights must sum to at most 1, got {largest} at rank"
            f" {totals.index(largest)}. Each rank gives the remainder to its own value, so for"
            " gossip, scale all weights by the same factor until every sum is below 1. To keep them"
            " as they are, also pass self_weights=."
        )
    return tuple(max(0.0, 1 - total) for total in totals)
