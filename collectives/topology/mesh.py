"""Ring and Mesh: ranks on a grid.

Ranks are numbered in row-major order: the last axis is the fastest. Neighbors on an axis are
``stride`` ranks apart, where the stride is the product of the extents of the axes behind it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, SupportsIndex

from ..errors import TopologyError
from .base import Topology, integer, sequence
from .graph import make_graph

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

    from .graph import Graph

Periodic = bool | Sequence[bool] | Mapping[str, bool]


class Shift(NamedTuple):
    """From whom a rank receives in a shift, and to whom it sends; ``None`` beyond an open end."""

    source: int | None
    destination: int | None


@dataclass(frozen=True, slots=True, repr=False)
class Cartesian(Topology):
    """What Ring and Mesh share; make one of those.

    Args:
        size: Number of ranks, the product of ``shape``.
        shape: Number of ranks along each axis.
        axes: Name of each axis.
        periodic_axes: For each axis, whether its last rank is a neighbor of its first.
    """

    shape: tuple[int, ...]
    axes: tuple[str, ...]
    periodic_axes: tuple[bool, ...]

    def axis_index(self, axis: str | int | None, operation: str = "axis_index") -> int:  # noqa: D102
        if axis is None and len(self.axes) == 1:
            return 0
        if axis is None or isinstance(axis, str):
            if axis in self.axes:
                return self.axes.index(axis)
            raise TopologyError(f"{operation}: axis must be one of {self.axes}, got {axis!r}")
        return integer(operation, "axis", axis, 0, len(self.axes) - 1)

    def neighbors(self, rank: SupportsIndex, axis_index: int, offset: SupportsIndex) -> Shift:
        """Return from whom and to whom a shift by ``offset`` along one axis goes.

        Args:
            rank: Whose neighbors.
            axis_index: As :meth:`axis_index` returns it.
            offset: Signed, in ranks along the axis. What lies beyond the end of an axis is
                wrapped if the axis is periodic, and ``None`` if not.

        Raises:
            TopologyError: No such rank or axis, or an offset that is no int.

        Source: MPI_Cart_shift.
        """
        here = self._check_rank(rank)
        axis = self.axis_index(axis_index, "neighbors")
        distance = integer(type(self).__name__, "offset", offset)
        return Shift(self._move(here, axis, -distance), self._move(here, axis, distance))

    def coords(self, rank: SupportsIndex) -> tuple[int, ...]:
        """Return the coordinate of ``rank`` on each axis."""
        here = self._check_rank(rank)
        return tuple(here // self._stride(axis) % extent for axis, extent in enumerate(self.shape))

    def rank_of(self, coords: Sequence[SupportsIndex]) -> int:
        """Return the rank at ``coords``, one for each axis; they do not wrap."""
        given = sequence("rank_of", "coords", coords)
        if len(given) != len(self.shape):
            raise TopologyError(
                f"rank_of: coords must be {len(self.shape)} ints, one for each axis, got {given!r}"
            )
        return sum(
            integer("rank_of", f"coordinate on axis {self.axes[axis]!r}", coordinate, 0, extent - 1)
            * self._stride(axis)
            for axis, (coordinate, extent) in enumerate(zip(given, self.shape, strict=True))
        )

    def along(self, axis: str | int | None, rank: SupportsIndex) -> tuple[int, ...]:
        """Return the ranks of the line through ``rank`` along ``axis``, by their coordinate."""
        index = self.axis_index(axis, "along")
        here = self._check_rank(rank)
        extent, stride = self.shape[index], self._stride(index)
        first = here - here // stride % extent * stride
        return tuple(range(first, first + extent * stride, stride))

    def edge_weight(self, axis: str | int | None = None) -> float:
        """Return what a rank takes from each neighbor on ``axis`` in one step of averaging.

        It is the same on all axes of more than one rank, and what a rank with all its neighbors
        keeps of its own value. At an open end a rank keeps more.
        """
        if self.shape[self.axis_index(axis, "edge_weight")] == 1:
            return 0.0
        return 1 / (2 * sum(extent > 1 for extent in self.shape) + 1)

    def to_graph(self) -> Graph:
        """Return the edges between neighbors, with weights, axis by axis and to the left first.

        On a periodic axis of one rank, each rank has edges of weight 0 to itself.
        """
        edges: list[tuple[int, int]] = []
        weights: list[float] = []
        for axis in range(len(self.shape)):
            for offset in (-1, 1):
                ends = [(rank, self._move(rank, axis, offset)) for rank in range(self.size)]
                inside = [(rank, peer) for rank, peer in ends if peer is not None]
                edges += inside
                weights += [self.edge_weight(axis)] * len(inside)
        return make_graph(self.size, edges, weights)

    def _move(self, rank: int, axis: int, distance: int) -> int | None:
        """Return the rank ``distance`` further along ``axis``, ``None`` beyond an open end."""
        extent, stride = self.shape[axis], self._stride(axis)
        here = rank // stride % extent
        there = here + distance
        if self.periodic_axes[axis]:
            there %= extent
        return rank + (there - here) * stride if 0 <= there < extent else None

    def _stride(self, axis: int) -> int:
        return math.prod(self.shape[axis + 1 :])


class Ring(Cartesian):
    """Ranks in a row: one axis, named ``"ring"``. Left is rank - 1, right is rank + 1.

    Args:
        size: Number of ranks. A ring of 1 is its own neighbor; on a ring of 2, left and right are
            the same rank.
        periodic: Whether the last rank is a neighbor of the first; if not, there is ``None``
            beyond both ends.

    Raises:
        TopologyError: ``size`` is no positive int, or ``periodic`` no bool.

    Example:
        >>> Ring(4).left(0), Ring(4).right(0), Ring(4).shift(0, offset=2)
        (3, 1, Shift(source=2, destination=2))
        >>> Ring(4, periodic=False).shift(0)
        Shift(source=None, destination=1)
    """

    __slots__ = ()

    def __init__(self, size: SupportsIndex, *, periodic: bool = True) -> None:
        size = integer("Ring", "size", size, low=1)
        if not isinstance(periodic, bool):
            raise TopologyError(f"Ring: periodic must be True or False, got {periodic!r}")
        super().__init__(size, shape=(size,), axes=("ring",), periodic_axes=(periodic,))

    @property
    def periodic(self) -> bool:
        """Whether the last rank is a neighbor of the first."""
        return self.periodic_axes[0]

    def left(self, rank: SupportsIndex) -> int | None:
        """Return rank - 1; ``None`` left of an open ring."""
        return self.shift(rank).source

    def right(self, rank: SupportsIndex) -> int | None:
        """Return rank + 1; ``None`` right of an open ring."""
        return self.shift(rank).destination

    def shift(self, rank: SupportsIndex, offset: SupportsIndex = 1) -> Shift:
        """Return from whom and to whom a shift by ``offset`` goes, as :meth:`neighbors` does."""
        return self.neighbors(rank, 0, offset)

    def __repr__(self) -> str:
        return f"Ring({self.size})" if self.periodic else f"Ring({self.size}, periodic=False)"


class Mesh(Cartesian):
    """Ranks on a grid with named axes, numbered in row-major order: the last axis is the fastest.

    Args:
        shape: Number of ranks along each axis; at least one axis.
        axes: Name of each axis; by default ``"axis0"``, ``"axis1"``, ...
        periodic: Whether the last rank of an axis is a neighbor of its first: one bool for all
            axes, one for each, or a mapping from names to bools (axes that it lacks are open).

    Raises:
        TopologyError: An extent is no positive int, or ``axes`` or ``periodic`` do not fit.

    Example:
        >>> mesh = Mesh((2, 3), axes=("y", "x"), periodic={"y": True})
        >>> mesh
        Mesh((2, 3), axes=('y', 'x'), periodic=(True, False))
        >>> mesh.coords(4), mesh.rank_of((1, 1)), mesh.along("x", 4), mesh.along("y", 4)
        ((1, 1), 4, (3, 4, 5), (1, 4))
        >>> mesh.shift(5, "x"), mesh.shift(5, "y")
        (Shift(source=4, destination=None), Shift(source=2, destination=2))

    Source: MPI_Cart_create without reordering.
    """

    __slots__ = ()

    def __init__(
        self,
        shape: Sequence[SupportsIndex],
        *,
        axes: Sequence[str] | None = None,
        periodic: Periodic = False,
    ) -> None:
        extents = tuple(
            integer("Mesh", f"extent of axis {index}", extent, low=1)
            for index, extent in enumerate(sequence("Mesh", "shape", shape))
        )
        if not extents:
            raise TopologyError("Mesh: shape must have at least one axis, got (); one rank is (1,)")
        names = _default_names(len(extents)) if axes is None else _check_names(axes, len(extents))
        super().__init__(math.prod(extents), extents, names, _check_periodic(periodic, names))

    @staticmethod
    def balanced(
        size: SupportsIndex,
        ndim: SupportsIndex,
        *,
        axes: Sequence[str] | None = None,
        periodic: Periodic = False,
    ) -> Mesh:
        """Return the mesh of ``size`` ranks whose ``ndim`` extents are as equal as possible.

        That is, with the smallest difference between the first extent, which is the largest, and
        the last.

        Example:
            >>> Mesh.balanced(12, 2), Mesh.balanced(64, 3), Mesh.balanced(7, 2)
            (Mesh((4, 3)), Mesh((4, 4, 4)), Mesh((7, 1)))

        Source: MPI_Dims_create.
        """
        size = integer("Mesh.balanced", "size", size, low=1)
        ndim = integer("Mesh.balanced", "ndim", ndim, low=1)
        shapes = _factorisations(size, ndim, largest=size)
        shape = min(shapes, key=lambda shape: (shape[0] - shape[-1], shape))
        return Mesh(shape, axes=axes, periodic=periodic)

    @staticmethod
    def from_device_mesh(device_mesh: DeviceMesh, *, periodic: Periodic = False) -> Mesh:
        """Return the mesh with the shape and the axis names of torch's ``device_mesh``.

        Ranks are positions here: the first rank of a sub-mesh of the global ranks 4, 5, 6, 7 is 0.
        Use the mesh with a process group of exactly those ranks.

        Args:
            device_mesh: In row-major order, as ``init_device_mesh`` makes it.
            periodic: As for the class.

        Raises:
            TopologyError: No DeviceMesh, or one in another order, such as a transposed one.
        """
        try:
            ranks, shape = device_mesh.mesh.flatten().tolist(), tuple(device_mesh.mesh.shape)
            names = device_mesh.mesh_dim_names
        except AttributeError as error:
            raise TopologyError(
                "Mesh.from_device_mesh: device_mesh must be a torch DeviceMesh, got"
                f" {device_mesh!r}; for a shape there is Mesh(shape)"
            ) from error
        if ranks != sorted(set(ranks)):  # the order in which a process group numbers them
            raise TopologyError(
                "Mesh.from_device_mesh: ranks must ascend in row-major order, or neighbors would"
                f" be wrong, got {ranks} for the shape {shape}; make the device mesh without a"
                " transpose, as init_device_mesh does"
            )
        return Mesh(shape, axes=names, periodic=periodic)

    def shift(
        self, rank: SupportsIndex, axis: str | int | None, offset: SupportsIndex = 1
    ) -> Shift:
        """Return from whom and to whom a shift by ``offset`` along ``axis`` goes.

        As :meth:`neighbors`, but the axis may be a name, or ``None`` where there is only one.
        """
        return self.neighbors(rank, self.axis_index(axis, "shift"), offset)

    def __repr__(self) -> str:
        options = ""
        if self.axes != _default_names(len(self.shape)):
            options += f", axes={self.axes!r}"
        if any(self.periodic_axes):
            options += f", periodic={all(self.periodic_axes) or self.periodic_axes!r}"
        return f"Mesh({self.shape!r}{options})"


def _default_names(ndim: int) -> tuple[str, ...]:
    return tuple(f"axis{index}" for index in range(ndim))


def _check_names(axes: Sequence[str], ndim: int) -> tuple[str, ...]:
    given: tuple[object, ...] = sequence("Mesh", "axes", axes)
    # str.__str__ makes a plain str of an enum's member or numpy's string, whose repr differs.
    names = tuple(str.__str__(name) for name in given if isinstance(name, str) and name)
    if not len(given) == len(set(names)) == ndim:
        raise TopologyError(
            f"Mesh: axes must be {ndim} different, non-empty names, one for each axis, got {given}"
        )
    return names


def _check_periodic(periodic: Periodic, names: tuple[str, ...]) -> tuple[bool, ...]:
    flags: object = periodic
    if isinstance(periodic, bool):
        flags = (periodic,) * len(names)
    elif isinstance(periodic, Mapping) and set(periodic) <= set(names):
        flags = tuple(periodic.get(name, False) for name in names)
    if not isinstance(flags, Sequence) or [type(flag) for flag in flags] != [bool] * len(names):
        raise TopologyError(
            f"Mesh: periodic must be a bool, or one bool for each of the axes {names}, in order or"
            f" by name, got {periodic!r}"
        )
    return tuple(flags)


def _factorisations(size: int, ndim: int, largest: int) -> Iterator[tuple[int, ...]]:
    """Yield the non-increasing ways to write ``size`` as ``ndim`` factors up to ``largest``."""
    if ndim == 1:
        if size <= largest:
            yield (size,)
        return
    for first in range(1, min(size, largest) + 1):
        # The other factors are no larger, so the first one must be large enough.
        if size % first == 0 and first**ndim >= size:
            for rest in _factorisations(size // first, ndim - 1, first):
                yield (first, *rest)
