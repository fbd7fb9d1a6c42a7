"""Finds the ranks that take part in an operation, and this rank's position among them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import cast

from .graph import Topology
from .mesh import Cartesian, index_of_axis


@dataclass(frozen=True)
class Group:
    """One rank's view of the ranks along some mesh axes, or of all ranks in any topology.

    Args:
        topology: The topology that the ranks belong to.
        axes: The axis indices in ascending order, or empty if the group is the entire topology.
        ranks: The ranks in row-major order.
        position: The index of this rank in ``ranks``.

    Example:
        >>> group = group_along(Mesh((2, 3), axes=("y", "x")), 4, ["y"])
        >>> group.ranks, group.position
        ((1, 4), 1)
    """

    topology: Topology
    axes: tuple[int, ...]
    ranks: tuple[int, ...]
    position: int

    @property
    def mesh(self) -> Cartesian:
        """The topology as a mesh. Only valid if the group has axes."""
        return cast("Cartesian", self.topology)

    @property
    def shape(self) -> tuple[int, ...]:
        """The number of ranks along each axis."""
        return tuple([self.mesh.shape[axis] for axis in self.axes])

    @property
    def axis_name(self) -> str:
        """The name of the group's axis. Only valid if the group has exactly one axis."""
        (axis,) = self.axes
        return self.mesh.axes[axis]

    def along(self, axes: Iterable[int]) -> Group:
        """Return this rank's group along other axes of the same mesh."""
        own_rank = self.ranks[self.position]
        return group_along(self.topology, own_rank, axes)


def group_along(
    topology: Topology,
    rank: int,
    axes: Iterable[str | int | None],
    operation: str = "group_along",
) -> Group:
    """Return the ranks that have the same coordinates as ``rank``, except along ``axes``.

    Each axis can be a name, an index, or ``None`` if the mesh has only one axis.

    Raises:
        TopologyError: An axis doesn't exist. The error message includes ``operation``.
    """
    indices = sorted([index_of_axis(topology, axis, operation) for axis in axes])
    mesh = cast("Cartesian", topology)
    ranks = [rank]
    # For each axis, expand every rank found so far into the full line of ranks along that axis. For
    # rank 4 in a 2 x 3 mesh, the first axis gives [1, 4], and the second gives [0, 1, 2, 3, 4, 5].
    for index in indices:
        ranks = [peer for member in ranks for peer in mesh.along(member, index)]
    position = ranks.index(rank)
    return Group(topology, axes=tuple(indices), ranks=tuple(ranks), position=position)


def full_group(topology: Topology, rank: int) -> Group:
    """Return a group of all ranks in a topology. The topology doesn't need to have axes."""
    ranks = tuple(range(topology.size))
    return Group(topology, axes=(), ranks=ranks, position=rank)
