"""Who is whose neighbor? Frozen, hashable values made of integers; nothing here knows torch.

``mesh``      Ring and Mesh: ranks on a grid, with named axes
``graph``     Graph: any directed edges between ranks, with or without weights
``schedule``  Schedule: another graph at every step
``base``      what they share: Topology, and the checks of arguments

A rank is the position *in the topology*, never a global rank. Right is rank + 1: along any axis, a
positive offset leads to the higher coordinate.

    >>> Ring(4).right(3), Ring(4).left(0), Ring(4, periodic=False).right(3)
    (0, 3, None)
    >>> Mesh((2, 3), axes=("y", "x")).shift(4, "x", offset=1)
    Shift(source=3, destination=5)
"""

from .base import Topology as Topology
from .graph import Graph as Graph
from .mesh import Cartesian as Cartesian
from .mesh import Mesh as Mesh
from .mesh import Ring as Ring
from .mesh import Shift as Shift
from .schedule import Schedule as Schedule
