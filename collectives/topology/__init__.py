"""Topologies: immutable, hashable descriptions of which ranks are neighbors.

``Ring`` and ``Mesh`` arrange ranks on a grid, ``Graph`` connects them with arbitrary directed
edges, and ``Schedule`` provides a different graph at each step. None of them depend on PyTorch.

To describe a ring or a mesh without a world size, write ``Ring()`` or ``Mesh((-1, 2))``. An
Exchange infers every -1 from the size of its group, and ``exchange.topology`` is the result.

Here, a rank is a position in the topology, which may differ from the global rank. The right
neighbor is rank + 1, and a positive offset along an axis moves toward higher coordinates.

    >>> Ring(4).right(3), Ring(4).left(0), Ring(4, periodic=False).right(3)
    (0, 3, None)
    >>> Mesh((2, 3), axes=("y", "x")).shift(4, "x", offset=1)
    Shift(src=3, dst=5)
"""

from .graph import Graph, Topology
from .mesh import Cartesian, Mesh, Ring, Shift
from .schedule import Schedule

__all__ = ["Cartesian", "Graph", "Mesh", "Ring", "Schedule", "Shift", "Topology"]
