"""Time-varying topologies, which let gossip averaging send fewer messages per step."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NoReturn, SupportsIndex

import numpy as np
from numpy.typing import NDArray

from ..errors import TopologyError
from .graph import (
    Graph,
    Integer,
    Topology,
    check_int,
    check_sequence,
    make_graph,
    powers_of_two,
    shifted_edges,
)


class Schedule(Topology):
    """A time-varying topology: ``schedule[step]`` is a :class:`Graph`.

    Create one with :meth:`cycle` or :meth:`one_peer_exponential`. It repeats after
    :attr:`period` steps.

    Example:
        >>> schedule = Schedule.one_peer_exponential(4)
        >>> schedule[0].destinations(0), schedule[1].destinations(0), schedule[2].destinations(0)
        ((1,), (2,), (1,))
        >>> schedule.mixing_matrix()[0].tolist(), schedule.spectral_gap()
        ([0.25, 0.25, 0.25, 0.25], 1.0)
    """

    graphs: tuple[Graph, ...]  # One graph for each step in a period.
    _short_repr = ""
    _legacy_state = ("size", "graphs", "_short_repr")

    __iter__ = None  # Otherwise, iteration would call __getitem__ forever.

    def __init__(self, size: int, graphs: Sequence[Graph]) -> None:
        if not graphs:
            raise TopologyError(
                "Schedule: expected at least one graph. Use Schedule.cycle(graphs)."
            )
        super().__init__(size)
        object.__setattr__(self, "graphs", tuple(graphs))

    @staticmethod
    def cycle(topologies: Sequence[Topology]) -> Schedule:
        """Return a schedule that cycles through the given topologies.

        Args:
            topologies: One or more graphs, meshes or rings of the same size.
        """
        given: tuple[object, ...] = check_sequence("Schedule.cycle", "topologies", topologies)
        graphs = [
            topology.to_graph()
            for topology in given
            if isinstance(topology, Topology) and not isinstance(topology, Schedule)
        ]
        has_invalid = len(graphs) != len(given)
        if not graphs or has_invalid:
            raise TopologyError(
                f"Schedule.cycle: expected at least one Graph, Mesh or Ring, got {given!r}"
            )
        sizes = sorted({graph.size for graph in graphs})
        if len(sizes) > 1:
            raise TopologyError(
                f"Schedule.cycle: all topologies must have the same size, got sizes {sizes}"
            )
        return Schedule(size=sizes[0], graphs=graphs)

    @staticmethod
    def one_peer_exponential(size: Integer) -> Schedule:
        """Return a schedule where each rank sends to rank + 1, then rank + 2, rank + 4 and so on.

        Each rank averages its own value with the one it receives. If ``size`` is a power of two,
        every rank has the exact mean after ``log2(size)`` steps.

        Source: Assran et al., "Stochastic Gradient Push", 2019; Ying et al., 2021.
        """
        size = check_int("Schedule.one_peer_exponential", "size", size, low=1)
        halves = [0.5] * size
        graphs = []
        for hop in powers_of_two(size):
            edges = shifted_edges(size, hop)
            graphs.append(make_graph(size, edges, weights=halves, self_weights=halves))
        if size == 1:  # A single rank has no peers, but a schedule needs at least one step.
            graphs.append(Graph(size, edges=(), weights=()))
        schedule = Schedule(size, graphs)
        object.__setattr__(schedule, "_short_repr", f"Schedule.one_peer_exponential({size})")
        return schedule

    @property
    def period(self) -> int:
        """The number of steps before the schedule repeats. Always at least 1."""
        return len(self.graphs)

    def __getitem__(self, step: SupportsIndex) -> Graph:
        """Return the graph for a zero-based step."""
        step = check_int("Schedule", "step", step, low=0)
        return self.graphs[step % self.period]

    def reverse(self) -> Schedule:
        """Return the schedule with the edges of every step reversed."""
        reversed_graphs = [graph.reverse() for graph in self.graphs]
        return Schedule(self.size, graphs=reversed_graphs)

    def mixing_matrix(self) -> NDArray[np.float64]:
        """Return the product of the mixing matrices over one period."""
        matrix = np.eye(self.size)
        for graph in self.graphs:
            matrix = graph.mixing_matrix() @ matrix
        return matrix

    def to_graph(self) -> NoReturn:
        """Raise a ``TopologyError``, because a schedule has a different graph at each step."""
        raise TopologyError(
            f"{self!r} has a different graph at each step. Use schedule[step] to pick one."
        )

    def _all_graphs(self) -> list[Graph]:
        return list(self.graphs)

    def _key(self) -> tuple[object, ...]:
        return self.graphs

    def __hash__(self) -> int:
        # Schedules can be long and are used as cache keys on every step, so only hash one graph.
        return hash((self.size, self.graphs[0]))

    def __repr__(self) -> str:
        if self._short_repr:
            return self._short_repr
        return f"Schedule.cycle({list(self.graphs)!r})"
