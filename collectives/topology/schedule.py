"""Time-varying topologies, which let gossip averaging send fewer messages per step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import TYPE_CHECKING, NoReturn, SupportsIndex

import numpy as np

from ..errors import TopologyError
from .base import Topology, check_int, check_sequence
from .graph import Graph, make_graph, powers_of_two

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from .mesh import Cartesian


@dataclass(frozen=True, slots=True, repr=False)
class Schedule(Topology):
    """A time-varying topology: ``schedule[step]`` is a :class:`Graph`.

    Create one with :meth:`cycle`, :meth:`one_peer_exponential`, :meth:`random_matching` or
    :meth:`axis_by_axis`.

    Example:
        >>> schedule = Schedule.one_peer_exponential(4)
        >>> schedule[0].destinations(0), schedule[1].destinations(0), schedule[2].destinations(0)
        ((1,), (2,), (1,))
        >>> schedule.mixing_matrix()[0].tolist(), schedule.spectral_gap()
        ([0.25, 0.25, 0.25, 0.25], 1.0)
    """

    graphs: tuple[Graph, ...]  # The graphs of one period; empty for a random matching.
    seed: int | None  # The seed of a random matching.
    _short_repr: str = field(default="", compare=False)

    __iter__ = None  # Otherwise, iteration would call __getitem__ forever.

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
        if not graphs or len(graphs) != len(given):
            raise TopologyError(
                f"Schedule.cycle: expected at least one Graph, Mesh or Ring, got {given!r}"
            )
        sizes = sorted({graph.size for graph in graphs})
        if len(sizes) > 1:
            raise TopologyError(
                f"Schedule.cycle: all topologies must have the same size, got sizes {sizes}"
            )
        return Schedule(sizes[0], tuple(graphs), None)

    @staticmethod
    def one_peer_exponential(size: SupportsIndex) -> Schedule:
        """Return the schedule in which each rank sends to rank + 1, then + 2, then + 4, ...

        Each rank averages its value with the one it receives. If ``size`` is a power of two, all
        ranks hold the exact mean after ``log2(size)`` steps.

        Source: Assran et al., "Stochastic Gradient Push", 2019; Ying et al., 2021.
        """
        size = check_int("Schedule.one_peer_exponential", "size", size, low=1)
        half = [0.5] * size
        graphs = [
            make_graph(size, [(rank, (rank + hop) % size) for rank in range(size)], half, half)
            for hop in powers_of_two(size)
        ]
        name = f"Schedule.one_peer_exponential({size})"
        return Schedule(size, tuple(graphs) or (Graph(1, (), ()),), None, name)

    @staticmethod
    def random_matching(size: SupportsIndex, seed: SupportsIndex) -> Schedule:
        """Return a schedule in which random pairs of ranks average their values at each step.

        Each step is a random round of a round-robin tournament, so all pairs are equally likely,
        and a rank finds its partner in constant time. The pairs depend only on the seed and the
        step, so all ranks compute the same ones. If ``size`` is odd, one rank is unpaired.

        Source: Boyd et al., "Randomized Gossip Algorithms", 2006, with all pairs at once.
        """
        size = check_int("Schedule.random_matching", "size", size, low=1)
        seed = check_int("Schedule.random_matching", "seed", seed)
        return Schedule(size, (), seed, f"Schedule.random_matching({size}, seed={seed})")

    @staticmethod
    def axis_by_axis(mesh: Cartesian, make: Callable[[int], Topology] = Graph.complete) -> Schedule:
        """Return a schedule that averages along one mesh axis per step, starting with the last.

        With ``Graph.complete``, all ranks hold the exact mean after one step per axis. On a
        ``(host, device)`` mesh, this averages within hosts and then across hosts.

        Args:
            mesh: A ``Mesh`` or ``Ring``.
            make: See :meth:`Graph.along`.

        Example:
            >>> hosts = Mesh((2, 4), axes=("host", "device"))
            >>> Schedule.axis_by_axis(hosts).spectral_gap()
            1.0

        Source: BlueFog's hierarchical averaging.
        """
        axes = reversed(range(len(mesh.shape)))
        return Schedule.cycle([Graph.along(mesh, axis, make) for axis in axes])

    @property
    def period(self) -> int | None:
        """The number of steps after which the schedule repeats, or ``None`` if it is random."""
        return len(self.graphs) or None

    def __getitem__(self, step: SupportsIndex) -> Graph:
        """Return the graph for a zero-based step."""
        step = check_int("Schedule", "step", step, low=0)
        if self.graphs:
            return self.graphs[step % len(self.graphs)]
        partners = [random_partner(self, rank, step) for rank in range(self.size)]
        edges = [(rank, partner) for rank, partner in enumerate(partners) if partner is not None]
        return make_graph(self.size, edges, [0.5] * len(edges))

    def reverse(self) -> Schedule:
        """Return the schedule with the edges of every step reversed."""
        if not self.graphs:
            return self  # A matching is symmetric.
        return Schedule(self.size, tuple(graph.reverse() for graph in self.graphs), None)

    def mixing_matrix(self) -> NDArray[np.float64]:
        """Return the product of the mixing matrices over one period.

        Raises:
            TopologyError: The schedule is not periodic.
        """
        if not self.graphs:
            raise TopologyError(f"{self!r} is not periodic; use schedule[step].mixing_matrix()")
        matrix = np.eye(self.size)
        for graph in self.graphs:
            matrix = graph.mixing_matrix() @ matrix
        return matrix

    def to_graph(self) -> NoReturn:
        """Raise a ``TopologyError``, because a schedule has a different graph at each step."""
        raise TopologyError(f"{self!r} has a different graph at each step; use schedule[step]")

    def _graphs_to_plot(self) -> list[Graph]:
        return [self[step] for step in range(self.period or 3)]

    def __hash__(self) -> int:
        # Schedules are cache keys in every step and may be long, so only one graph is hashed.
        return hash((self.size, self.seed, self.graphs[:1]))

    def __repr__(self) -> str:
        return self._short_repr or f"Schedule.cycle({list(self.graphs)!r})"


def random_partner(schedule: Schedule, rank: int, step: int) -> int | None:
    """Return the partner of a rank in a random matching, or ``None`` if it is unpaired.

    This is the circle method: an odd number of ranks stand in a circle, one of them is left out,
    and the others meet their mirror image. If the size is even, the last rank meets that one.
    """
    circle = schedule.size if schedule.size % 2 else schedule.size - 1
    digest = sha256(f"{schedule.seed} {step}".encode()).digest()  # `random` varies by version.
    left_out = int.from_bytes(digest, "little") % circle
    if rank == circle:
        return left_out
    if rank == left_out:
        return circle if circle < schedule.size else None
    return (2 * left_out - rank) % circle
