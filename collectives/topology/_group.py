"""Finds the ranks that take part in an operation, and this rank's position among them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from .mesh import index_of_axis

if TYPE_CHECKING:
    from collections.abc import Iterable

    from .graph import Topology
    from .mesh import Cartesian


@dataclass(frozen=True)  # In torch 2.9, Dynamo cannot trace the properties of a NamedTuple.
class Group:
    """The ranks along some axes of a mesh, or all ranks of any topology, as one of them sees it.

    Args:
        topology: The topology that the ranks belong to.
        axes: The indices of the axes in ascending order. It is empty for the whole topology.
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
        """The topology of a group that has axes."""
        return cast("Cartesian", self.topology)

    @property
    def shape(self) -> tuple[int, ...]:
        """The number of ranks along each axis."""
        return tuple([self.mesh.shape[axis] for axis in self.axes])

    @property
    def axis_name(self) -> str:
        """The name of the axis of a group that has only one."""
        (axis,) = self.axes
        return self.mesh.axes[axis]

    @property
    def periodic(self) -> bool:
        """Whether the axis of a group that has only one wraps around."""
        (axis,) = self.axes
        return self.mesh.periodic_axes[axis]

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
    """Return the ranks whose coordinates differ from those of ``rank`` only along ``axes``.

    An axis is a name or an index, and ``None`` means the only one.

    Raises:
        TopologyError: An axis does not exist. The message names ``operation``.
    """
    indices = sorted([index_of_axis(topology, axis, operation) for axis in axes])
    mesh = cast("Cartesian", topology)
    ranks = [rank]
    # Each axis replaces every rank by its line along that axis. For rank 4 of a 2 x 3 mesh, the
    # first axis gives [1, 4], and the second one then gives [0, 1, 2, 3, 4, 5].
    for index in indices:
        lines: list[int] = []
        for member in ranks:
            lines.extend(mesh.along(index, member))
        ranks = lines
    position = ranks.index(rank)
    return Group(topology, axes=tuple(indices), ranks=tuple(ranks), position=position)


def full_group(topology: Topology, rank: int) -> Group:
    """Return all ranks of a topology, which need not have axes."""
    ranks = tuple(range(topology.size))
    return Group(topology, axes=(), ranks=ranks, position=rank)
