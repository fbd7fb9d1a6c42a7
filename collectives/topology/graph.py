"""Topologies with arbitrary directed, optionally weighted edges."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, SupportsFloat, SupportsIndex

from ..errors import TopologyError
from .base import ROUNDING, Topology, check_int, check_sequence

if TYPE_CHECKING:
    import networkx

    from .mesh import Cartesian

Edges = tuple[tuple[int, int], ...]
Weights = tuple[float, ...]


@dataclass(frozen=True, slots=True, init=False, repr=False)
class Graph(Topology):
    """A topology defined by a list of directed edges.

    Edges are identified by their position in the list, so all ranks must use the same order.

    In one averaging step, a rank computes ``self_weights[rank]`` times its own value plus the
    weighted sum of the values on its incoming edges. An unweighted graph averages them uniformly.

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
    _short_repr: str = field(compare=False)  # For example "Graph.star(4)"; empty if unnamed.

    def __init__(
        self,
        size: SupportsIndex,
        edges: Sequence[tuple[SupportsIndex, SupportsIndex]],
        weights: Sequence[SupportsFloat] | None = None,
        self_weights: Sequence[SupportsFloat] | None = None,
    ) -> None:
        size = check_int("Graph", "size", size, low=1)
        pairs = tuple(
            _check_edge(index, edge, size)
            for index, edge in enumerate(check_sequence("Graph", "edges", edges))
        )
        if weights is None and self_weights is not None:
            raise TopologyError(
                f"Graph: self_weights= requires weights=, got only {self_weights!r}; pass both"
            )
        if weights is not None:
            weights = _check_weights("weights", weights, len(pairs))
        if self_weights is not None:
            self_weights = _check_weights("self_weights", self_weights, size)
        self._init_fields(size, pairs, weights, self_weights)

    def _init_fields(
        self,
        size: int,
        edges: Iterable[tuple[int, int]],
        weights: Iterable[float] | None = None,
        self_weights: Iterable[float] | None = None,
    ) -> Graph:
        """Initialize the fields without validating them."""
        edges = tuple(edges)
        if weights is not None:
            weights = tuple(weights)
            self_weights = tuple(self_weights or _default_self_weights(size, edges, weights))
        fields = {"size": size, "edges": edges, "weights": weights, "self_weights": self_weights}
        for name, value in {**fields, "_short_repr": ""}.items():
            object.__setattr__(self, name, value)
        return self

    def _named(self, short_repr: str) -> Graph:
        object.__setattr__(self, "_short_repr", short_repr)
        return self

    # ---- standard graphs -------------------------------------------------------------------------

    @staticmethod
    def exponential(size: SupportsIndex) -> Graph:
        """Return a uniformly weighted graph with edges from each rank to ``rank + 2**k``.

        Its spectral gap is ``2 / (1 + ceil(log2(size)))`` for even sizes.

        Source: Ying et al., "Exponential Graph is Provably Efficient", 2021.
        """
        size = check_int("Graph.exponential", "size", size, low=1)
        edges = [(rank, (rank + hop) % size) for hop in powers_of_two(size) for rank in range(size)]
        return make_graph(size, edges).weighted()._named(f"Graph.exponential({size})")

    @staticmethod
    def star(size: SupportsIndex, centre: SupportsIndex = 0) -> Graph:
        """Return a bidirectional star graph around ``centre``, with Metropolis weights."""
        size = check_int("Graph.star", "size", size, low=1)
        centre = check_int("Graph.star", "centre", centre, 0, size - 1)
        others = [rank for rank in range(size) if rank != centre]
        edges = [edge for rank in others for edge in ((centre, rank), (rank, centre))]
        option = f", centre={centre}" if centre else ""
        return make_graph(size, edges).metropolis()._named(f"Graph.star({size}{option})")

    @staticmethod
    def complete(size: SupportsIndex) -> Graph:
        """Return a fully connected graph, on which one averaging step computes the exact mean."""
        size = check_int("Graph.complete", "size", size, low=1)
        edges = [(rank, (rank + hop) % size) for hop in range(1, size) for rank in range(size)]
        return make_graph(size, edges).weighted()._named(f"Graph.complete({size})")

    @staticmethod
    def hypercube(size: SupportsIndex) -> Graph:
        """Return a uniformly weighted graph that connects ranks that differ in exactly one bit."""
        size = check_int("Graph.hypercube", "size", size, low=1)
        if size & (size - 1):
            raise TopologyError(
                f"Graph.hypercube: size must be a power of two, got {size}; Graph.exponential takes"
                " any size"
            )
        edges = [(rank, rank ^ bit) for bit in powers_of_two(size) for rank in range(size)]
        return make_graph(size, edges).weighted()._named(f"Graph.hypercube({size})")

    @staticmethod
    def grid(shape: Sequence[SupportsIndex]) -> Graph:
        """Return a non-periodic grid in row-major order, with Metropolis weights.

        Use :class:`Mesh` for a grid with named or periodic axes.
        """
        extents = tuple(
            check_int("Graph.grid", f"extent {index}", extent, low=1)
            for index, extent in enumerate(check_sequence("Graph.grid", "shape", shape))
        )
        size, edges = math.prod(extents), []
        for axis, extent in enumerate(extents):
            stride = math.prod(extents[axis + 1 :])
            for rank in range(size):
                if rank // stride % extent < extent - 1:
                    edges += [(rank, rank + stride), (rank + stride, rank)]
        return make_graph(size, edges).metropolis()._named(f"Graph.grid({extents!r})")

    @staticmethod
    def along(mesh: Cartesian, axis: str | int | None, make: Callable[[int], Topology]) -> Graph:
        """Return a graph that repeats one topology within each group of ranks along a mesh axis.

        Args:
            mesh: A ``Mesh`` or ``Ring``.
            axis: The name or index of the axis.
            make: A function from the size of the axis to a topology, such as ``Graph.complete``.

        Example:
            >>> hosts = Mesh((2, 2), axes=("host", "device"))
            >>> Graph.along(hosts, "device", Graph.complete).edges
            ((0, 1), (2, 3), (1, 0), (3, 2))
        """
        index = mesh.axis_index(axis, "Graph.along")
        extent = mesh.shape[index]
        line = make(extent).to_graph()
        if line.size != extent:
            raise TopologyError(
                f"Graph.along: make must return a graph of {extent} ranks, the extent of axis"
                f" {mesh.axes[index]!r}, got {line.size}; pass a function such as Graph.complete"
            )
        weights, self_weights = line.all_weights()
        lines = sorted({mesh.along(index, rank) for rank in range(mesh.size)})
        return make_graph(
            mesh.size,
            [(ranks[s], ranks[d]) for s, d in line.edges for ranks in lines],
            [weight for weight in weights for _ in lines],
            [self_weights[mesh.coords(rank)[index]] for rank in range(mesh.size)],
        )

    @staticmethod
    def from_networkx(network: networkx.Graph, *, weight: str | None = None) -> Graph:
        """Convert a networkx graph whose nodes are the integers 0 to ``size - 1``.

        Args:
            network: The graph. Each undirected edge becomes two directed edges. Edges are sorted,
                so their insertion order does not matter.
            weight: The edge attribute that holds the weight, or ``None`` for an unweighted graph.

        Raises:
            TopologyError: A node is not a valid rank, or an edge lacks the weight attribute.
        """
        try:
            nodes, directed = list(network.nodes), network.is_directed()
            edges = list(network.edges(data=weight))  # (source, destination, weight or None)
        except (AttributeError, TypeError) as error:
            raise TopologyError(
                f"Graph.from_networkx: expected a networkx graph, got {network!r}; for pairs of"
                " ranks, use Graph(size, edges)"
            ) from error
        remedy = "; relabel the nodes with networkx.convert_node_labels_to_integers"
        for node in nodes:
            check_int("Graph.from_networkx", "every node", node, 0, len(nodes) - 1, remedy)
        for source, destination, value in edges:
            if weight is not None and value is None:
                raise TopologyError(
                    f"Graph.from_networkx: every edge must have a {weight!r}, got none on"
                    f" {source}->{destination}; set it, or omit weight="
                )
        if not directed:
            edges += [(d, s, value) for s, d, value in edges if s != d]
        edges.sort()
        weights = None if weight is None else [value for _, _, value in edges]
        return Graph(len(nodes), [(s, d) for s, d, _ in edges], weights)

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
        degrees = Counter(destination for _, destination in self.edges)
        shares = tuple(1 / (degrees[rank] + 1) for rank in range(self.size))
        return tuple(shares[destination] for _, destination in self.edges), shares

    def weighted(self) -> Graph:
        """Return an equivalent graph with the explicit weights from :meth:`all_weights`."""
        if self.weights is not None:
            return self
        return make_graph(self.size, self.edges, *self.all_weights())

    def metropolis(self) -> Graph:
        """Return the graph with Metropolis weights, ``1 / (1 + max(degree[i], degree[j]))``.

        Averaging with these weights preserves the mean over ranks.

        Raises:
            TopologyError: An edge has no reverse edge.

        Source: Xiao and Boyd, "Fast linear iterations for distributed averaging", 2004.
        """
        counts = Counter(self.edges)
        for (source, destination), count in counts.items():
            back = counts[destination, source]
            if back != count:
                raise TopologyError(
                    f"Graph.metropolis: every edge must have a reverse edge, got {count} of"
                    f" {source}->{destination} and {back} of {destination}->{source}; add the"
                    " missing edges, or pass weights="
                )
        degrees = Counter(destination for _, destination in self.edges)
        weights = [1 / (1 + max(degrees[s], degrees[d])) for s, d in self.edges]
        return make_graph(self.size, self.edges, weights)

    def __hash__(self) -> int:
        # Graphs are cache keys and may have thousands of edges, so only a prefix is hashed.
        return hash((self.size, len(self.edges), self.edges[:8]))

    def __repr__(self) -> str:
        if self._short_repr:
            return self._short_repr
        weights = "" if self.weights is None else f", {self.weights!r}, {self.self_weights!r}"
        return f"Graph({self.size}, {self.edges!r}{weights})"


def make_graph(
    size: int,
    edges: Iterable[tuple[int, int]],
    weights: Iterable[float] | None = None,
    self_weights: Iterable[float] | None = None,
) -> Graph:
    """Build a ``Graph`` from trusted arguments, skipping the comparatively slow validation."""
    return Graph.__new__(Graph)._init_fields(size, edges, weights, self_weights)


def powers_of_two(size: int) -> list[int]:
    """Return the powers of two that are less than ``size``."""
    return [2**k for k in range((size - 1).bit_length())]


def _check_edge(index: int, edge: Sequence[SupportsIndex], size: int) -> tuple[int, int]:
    name = f"edge {index}"
    ends = check_sequence("Graph", name, edge)
    if len(ends) != 2:
        raise TopologyError(f"Graph: {name} must be (source, destination), got {ends!r}")
    source, destination = (
        check_int("Graph", f"each end of {name}", end, 0, size - 1) for end in ends
    )
    return source, destination


def _check_weights(name: str, values: Sequence[SupportsFloat], count: int) -> Weights:
    given = check_sequence("Graph", name, values)
    try:
        weights = tuple(float(value) for value in given)
    except (TypeError, ValueError):
        weights = (math.nan,)  # The check below rejects NaN.
    if len(weights) != count or not all(map(math.isfinite, weights)):
        raise TopologyError(f"Graph: {name} must be {count} finite numbers, got {values!r}")
    return weights


def _default_self_weights(size: int, edges: Edges, weights: Weights) -> Weights:
    """Return 1 minus the sum of the incoming weights of each rank."""
    incoming: list[list[float]] = [[] for _ in range(size)]
    for (_, destination), weight in zip(edges, weights, strict=True):
        incoming[destination].append(weight)
    totals = [math.fsum(weights) for weights in incoming]
    if max(totals) > 1 + ROUNDING:
        raise TopologyError(
            f"Graph: the incoming weights of a rank must sum to at most 1, got {max(totals)} at"
            f" rank {totals.index(max(totals))}; reduce them, or pass self_weights="
        )
    return tuple(max(0.0, 1 - total) for total in totals)
