"""Topologies with arbitrary directed, optionally weighted edges."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, SupportsFloat, SupportsIndex

from ..errors import TopologyError
from .base import ROUNDING, Topology, check_int, check_sequence

if TYPE_CHECKING:
    import networkx

Edges = tuple[tuple[int, int], ...]
Weights = tuple[float, ...]


@dataclass(frozen=True, slots=True, init=False, repr=False)
class Graph(Topology):
    """A topology defined by a list of directed edges.

    Edges are identified by their position in the list, so all ranks must use the same order.

    In one averaging step, a rank computes ``self_weights[rank]`` times its own value plus the
    weighted sum of the values on its incoming edges. An unweighted graph averages them uniformly.

    For standard graphs such as stars, grids and hypercubes, see :meth:`from_networkx`.

    Args:
        size: The number of ranks.
        edges: ``(source, destination)`` pairs. Parallel edges and self-loops are allowed.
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
    _short_repr: str = field(compare=False)  # For example "Graph.complete(4)"; empty if unnamed.

    def __init__(
        self,
        size: SupportsIndex,
        edges: Sequence[tuple[SupportsIndex, SupportsIndex]],
        weights: Sequence[SupportsFloat] | None = None,
        self_weights: Sequence[SupportsFloat] | None = None,
    ) -> None:
        size = check_int("Graph", "size", size, low=1)
        pairs = _check_edges(edges, size)
        if weights is None and self_weights is not None:
            raise TopologyError(
                f"Graph: self_weights= requires weights=, got only {self_weights!r}; pass both"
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
        weights: Iterable[float] | None = None,
        self_weights: Iterable[float] | None = None,
    ) -> None:
        """Initialize the fields without validating them."""
        edges = tuple(edges)
        if weights is not None:
            weights = tuple(weights)
            if self_weights is None:
                self_weights = _default_self_weights(size, edges, weights)
            self_weights = tuple(self_weights)
        # The dataclass is frozen, so plain assignments would raise.
        object.__setattr__(self, "size", size)
        object.__setattr__(self, "edges", edges)
        object.__setattr__(self, "weights", weights)
        object.__setattr__(self, "self_weights", self_weights)
        object.__setattr__(self, "_short_repr", "")

    # ---- standard graphs -------------------------------------------------------------------------

    @staticmethod
    def exponential(size: SupportsIndex) -> Graph:
        """Return a uniformly weighted graph with edges from each rank to ``rank + 2**k``.

        Its spectral gap is ``2 / (1 + ceil(log2(size)))`` for even sizes.

        Source: Ying et al., "Exponential Graph is Provably Efficient", 2021.
        """
        size = check_int("Graph.exponential", "size", size, low=1)
        hops = powers_of_two(size)
        return _circulant(size, hops, name=f"Graph.exponential({size})")

    @staticmethod
    def complete(size: SupportsIndex) -> Graph:
        """Return a fully connected graph, on which one averaging step computes the exact mean."""
        size = check_int("Graph.complete", "size", size, low=1)
        hops = range(1, size)
        return _circulant(size, hops, name=f"Graph.complete({size})")

    @staticmethod
    def from_networkx(network: networkx.Graph, *, weight: str | None = None) -> Graph:
        """Convert a networkx graph whose nodes are the integers 0 to ``size - 1``.

        Args:
            network: The graph. Each undirected edge becomes two directed edges. Edges are sorted,
                so their insertion order does not matter.
            weight: The edge attribute that holds the weight, or ``None`` for an unweighted graph.

        Raises:
            TopologyError: A node is not a valid rank, or an edge lacks the weight attribute.

        Example:
            >>> import networkx
            >>> Graph.from_networkx(networkx.star_graph(2))
            Graph(3, ((0, 1), (0, 2), (1, 0), (2, 0)))
        """
        try:
            nodes = list(network.nodes)
            is_directed = network.is_directed()
            edges = list(network.edges(data=weight))  # (source, destination, weight or None)
        except (AttributeError, TypeError) as error:
            raise TopologyError(
                f"Graph.from_networkx: expected a networkx graph, got {network!r}; for pairs of"
                " ranks, use Graph(size, edges)"
            ) from error
        size = len(nodes)
        remedy = "; relabel the nodes with networkx.convert_node_labels_to_integers"
        for node in nodes:
            check_int(
                "Graph.from_networkx", "every node", node, low=0, high=size - 1, remedy=remedy
            )
        for source, destination, value in edges:
            if weight is not None and value is None:
                raise TopologyError(
                    f"Graph.from_networkx: every edge must have a {weight!r}, got none on"
                    f" {source}->{destination}; set it, or omit weight="
                )
        if not is_directed:
            for source, destination, value in edges.copy():
                if source != destination:
                    edges.append((destination, source, value))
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

    def all_weights(self) -> tuple[Weights, Weights]:
        """Return the edge weights and the self-weights.

        In an unweighted graph, a rank gives ``1 / (in_degree + 1)`` to itself and to each source.
        """
        if self.weights is not None and self.self_weights is not None:
            return self.weights, self.self_weights
        degrees = self._in_degrees()
        # A rank averages the values of its sources and its own.
        value_counts = [degrees[rank] + 1 for rank in range(self.size)]
        self_weights = tuple(1 / count for count in value_counts)
        weights = tuple(self_weights[destination] for _, destination in self.edges)
        return weights, self_weights

    def _in_degrees(self) -> Counter[int]:
        return Counter(destination for _, destination in self.edges)

    def weighted(self) -> Graph:
        """Return an equivalent graph with the explicit weights from :meth:`all_weights`."""
        if self.weights is not None:
            return self
        weights, self_weights = self.all_weights()
        return make_graph(self.size, self.edges, weights, self_weights)

    def metropolis(self) -> Graph:
        """Return the graph with Metropolis weights, ``1 / (1 + max(degree[i], degree[j]))``.

        Averaging with these weights preserves the mean over ranks.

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
                    f" {source}->{destination} and {reverse_count} of {destination}->{source};"
                    " add the missing edges, or pass weights="
                )
        degrees = self._in_degrees()
        weights = []
        for source, destination in self.edges:
            larger_degree = max(degrees[source], degrees[destination])
            weights.append(1 / (1 + larger_degree))
        return make_graph(self.size, self.edges, weights)

    def __hash__(self) -> int:
        # Graphs are cache keys and may have thousands of edges, so only a prefix is hashed.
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
    edges = []
    for rank in range(size):
        destination = (rank + hop) % size
        edges.append((rank, destination))
    return edges


def _circulant(size: int, hops: Iterable[int], name: str) -> Graph:
    """Return the uniformly weighted graph in which every rank sends over each of the hops."""
    edges = []
    for hop in hops:
        edges += shifted_edges(size, hop)
    graph = make_graph(size, edges).weighted()
    object.__setattr__(graph, "_short_repr", name)
    return graph


def _check_edges(edges: Sequence[Sequence[SupportsIndex]], size: int) -> Edges:
    given = check_sequence("Graph", "edges", edges)
    last_rank = size - 1
    pairs = []
    for index, edge in enumerate(given):
        ends = check_sequence("Graph", f"edge {index}", edge)
        if len(ends) != 2:
            raise TopologyError(f"Graph: edge {index} must be (source, destination), got {ends!r}")
        name = f"each end of edge {index}"
        source = check_int("Graph", name, ends[0], low=0, high=last_rank)
        destination = check_int("Graph", name, ends[1], low=0, high=last_rank)
        pairs.append((source, destination))
    return tuple(pairs)


def _check_weights(name: str, values: Sequence[SupportsFloat], count: int) -> Weights:
    given = check_sequence("Graph", name, values)
    try:
        weights = tuple(float(value) for value in given)
    except (TypeError, ValueError):
        weights = (math.nan,)  # The check below rejects NaN.
    are_finite = all(math.isfinite(weight) for weight in weights)
    if len(weights) != count or not are_finite:
        raise TopologyError(f"Graph: {name} must be {count} finite numbers, got {values!r}")
    return weights


def _default_self_weights(size: int, edges: Edges, weights: Weights) -> Weights:
    """Return 1 minus the sum of the incoming weights of each rank."""
    incoming: list[list[float]] = [[] for _ in range(size)]
    for (_, destination), weight in zip(edges, weights, strict=True):
        incoming[destination].append(weight)
    totals = [math.fsum(rank_weights) for rank_weights in incoming]
    largest = max(totals)
    if largest > 1 + ROUNDING:
        raise TopologyError(
            f"Graph: the incoming weights of a rank must sum to at most 1, got {largest} at"
            f" rank {totals.index(largest)}; reduce them, or pass self_weights="
        )
    return tuple(max(0.0, 1 - total) for total in totals)
