"""Cartesian topologies: ``Ring`` and ``Mesh``.

Ranks are numbered in row-major order, like the elements of a contiguous tensor.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, SupportsIndex

from ..errors import TopologyError
from .base import Topology, check_int, check_sequence
from .graph import make_graph

if TYPE_CHECKING:
    from .graph import Graph

Periodic = bool | Sequence[bool] | Mapping[str, bool]


class Shift(NamedTuple):
    """The peers of a rank in a shift. A peer beyond a non-periodic boundary is ``None``."""

    source: int | None
    destination: int | None


@dataclass(frozen=True, slots=True, repr=False)
class Cartesian(Topology):
    """The base class of :class:`Ring` and :class:`Mesh`.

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
        return check_int(operation, "axis", axis, 0, len(self.axes) - 1)

    def neighbors(self, rank: SupportsIndex, axis_index: int, offset: SupportsIndex) -> Shift:
        """Return the source and destination of a shift by ``offset`` along one axis.

        Args:
            rank: The rank whose peers are returned.
            axis_index: The index of the axis, as returned by :meth:`axis_index`.
            offset: The signed distance in ranks. A periodic axis wraps around; on other axes, a
                peer beyond the boundary is ``None``.

        Raises:
            TopologyError: The rank or axis does not exist, or ``offset`` is not an integer.

        Source: MPI_Cart_shift.
        """
        rank = self._check_rank(rank)
        axis = self.axis_index(axis_index, "neighbors")
        distance = check_int(type(self).__name__, "offset", offset)
        return Shift(self._move(rank, axis, -distance), self._move(rank, axis, distance))

    def coords(self, rank: SupportsIndex) -> tuple[int, ...]:
        """Return the coordinate of ``rank`` on each axis."""
        rank = self._check_rank(rank)
        return tuple(rank // self._stride(axis) % extent for axis, extent in enumerate(self.shape))

    def rank_of(self, coords: Sequence[SupportsIndex]) -> int:
        """Return the rank at the given coordinates, which must be in range on every axis."""
        given = check_sequence("rank_of", "coords", coords)
        if len(given) != len(self.shape):
            raise TopologyError(
                f"rank_of: coords must be {len(self.shape)} ints, one for each axis, got {given!r}"
            )
        return sum(
            check_int(
                "rank_of", f"coordinate on axis {self.axes[axis]!r}", coordinate, 0, extent - 1
            )
            * self._stride(axis)
            for axis, (coordinate, extent) in enumerate(zip(given, self.shape, strict=True))
        )

    def along(self, axis: str | int | None, rank: SupportsIndex) -> tuple[int, ...]:
        """Return, in order, all ranks whose coordinates match ``rank``'s except along ``axis``."""
        index = self.axis_index(axis, "along")
        rank = self._check_rank(rank)
        extent, stride = self.shape[index], self._stride(index)
        first = rank - rank // stride % extent * stride
        return tuple(range(first, first + extent * stride, stride))

    def edge_weight(self, axis: str | int | None = None) -> float:
        """Return the averaging weight of each neighbor along ``axis``.

        An interior rank weights itself and all its neighbors equally. A rank at a non-periodic
        boundary adds the weight of its missing neighbors to its own. Size-1 axes have weight 0.
        """
        if self.shape[self.axis_index(axis, "edge_weight")] == 1:
            return 0.0
        return 1 / (2 * sum(extent > 1 for extent in self.shape) + 1)

    def to_graph(self) -> Graph:
        """Return the weighted neighbor graph, ordered by axis with leftward edges first.

        A periodic axis of size 1 contributes self-loops of weight 0.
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

    def _grid_columns(self) -> int | None:
        return self.shape[1] if len(self.shape) == 2 else None

    def _move(self, rank: int, axis: int, distance: int) -> int | None:
        """Return the rank ``distance`` steps along ``axis``, or ``None`` beyond a boundary."""
        extent, stride = self.shape[axis], self._stride(axis)
        start = rank // stride % extent
        end = start + distance
        if self.periodic_axes[axis]:
            end %= extent
        return rank + (end - start) * stride if 0 <= end < extent else None

    def _stride(self, axis: int) -> int:
        return math.prod(self.shape[axis + 1 :])


class Ring(Cartesian):
    """A one-dimensional topology whose only axis is named ``"ring"``.

    The left neighbor is rank - 1 and the right neighbor is rank + 1.

    Args:
        size: The number of ranks. In a ring of size 1, the rank is its own neighbor. In a ring of
            size 2, both neighbors are the same rank.
        periodic: Whether the last and first ranks are neighbors.

    Raises:
        TopologyError: ``size`` is not a positive integer, or ``periodic`` is not a bool.

    Example:
        >>> Ring(4).left(0), Ring(4).right(0), Ring(4).shift(0, offset=2)
        (3, 1, Shift(source=2, destination=2))
        >>> Ring(4, periodic=False).shift(0)
        Shift(source=None, destination=1)
    """

    __slots__ = ()

    def __init__(self, size: SupportsIndex, *, periodic: bool = True) -> None:
        size = check_int("Ring", "size", size, low=1)
        if not isinstance(periodic, bool):
            raise TopologyError(f"Ring: periodic must be True or False, got {periodic!r}")
        super().__init__(size, shape=(size,), axes=("ring",), periodic_axes=(periodic,))

    @property
    def periodic(self) -> bool:
        """Whether the last rank is a neighbor of the first."""
        return self.periodic_axes[0]

    def left(self, rank: SupportsIndex) -> int | None:
        """Return the left neighbor, or ``None`` for the first rank of a non-periodic ring."""
        return self.shift(rank).source

    def right(self, rank: SupportsIndex) -> int | None:
        """Return the right neighbor, or ``None`` for the last rank of a non-periodic ring."""
        return self.shift(rank).destination

    def shift(self, rank: SupportsIndex, offset: SupportsIndex = 1) -> Shift:
        """Return the source and destination of a shift by ``offset``. See :meth:`neighbors`."""
        return self.neighbors(rank, 0, offset)

    def __repr__(self) -> str:
        return f"Ring({self.size})" if self.periodic else f"Ring({self.size}, periodic=False)"


class Mesh(Cartesian):
    """An N-dimensional grid of ranks with named axes, numbered in row-major order.

    Args:
        shape: The number of ranks along each axis.
        axes: The axis names. Defaults to ``"axis0"``, ``"axis1"``, and so on.
        periodic: Whether an axis wraps around. Pass one bool for all axes, one bool per axis, or a
            mapping from axis names to bools, in which missing axes are non-periodic.

    Raises:
        TopologyError: ``shape`` is invalid, or ``axes`` or ``periodic`` does not match it.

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
            check_int("Mesh", f"extent of axis {index}", extent, low=1)
            for index, extent in enumerate(check_sequence("Mesh", "shape", shape))
        )
        if not extents:
            raise TopologyError("Mesh: shape must have at least one axis, got (); pass (1,)")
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
        """Return a mesh of ``size`` ranks whose ``ndim`` axes are as equal in size as possible.

        The shape is non-increasing and minimizes the difference between its first and last entry.

        Example:
            >>> Mesh.balanced(12, 2), Mesh.balanced(64, 3), Mesh.balanced(7, 2)
            (Mesh((4, 3)), Mesh((4, 4, 4)), Mesh((7, 1)))

        Source: MPI_Dims_create.
        """
        size = check_int("Mesh.balanced", "size", size, low=1)
        ndim = check_int("Mesh.balanced", "ndim", ndim, low=1)
        shapes = _factorizations(size, ndim, largest=size)
        shape = min(shapes, key=lambda shape: (shape[0] - shape[-1], shape))
        return Mesh(shape, axes=axes, periodic=periodic)

    def shift(
        self, rank: SupportsIndex, axis: str | int | None, offset: SupportsIndex = 1
    ) -> Shift:
        """Return the source and destination of a shift by ``offset`` along ``axis``.

        ``axis`` is a name, an index, or ``None`` for a 1-D mesh. See :meth:`neighbors`.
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
    given: tuple[object, ...] = check_sequence("Mesh", "axes", axes)
    # Convert enum members and NumPy strings to plain str so that the repr is canonical.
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


def _factorizations(size: int, ndim: int, largest: int) -> Iterator[tuple[int, ...]]:
    """Yield non-increasing factorizations of ``size`` into ``ndim`` factors <= ``largest``."""
    if ndim == 1:
        if size <= largest:
            yield (size,)
        return
    for first in range(1, min(size, largest) + 1):
        # The other factors are no larger, so the first one must be large enough.
        if size % first == 0 and first**ndim >= size:
            for rest in _factorizations(size // first, ndim - 1, first):
                yield (first, *rest)
