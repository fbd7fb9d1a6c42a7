"""Irregular graphs that the tests share."""

from __future__ import annotations

import networkx

from collectives import Graph


def star(size: int) -> Graph:
    """Return a star around rank 0, with Metropolis weights."""
    return Graph.from_networkx(networkx.star_graph(size - 1)).metropolis()


def hypercube(size: int) -> Graph:
    """Return the graph that connects ranks that differ in one bit. ``size`` is a power of two."""
    network = networkx.hypercube_graph(size.bit_length() - 1)
    return Graph.from_networkx(networkx.convert_node_labels_to_integers(network)).weighted()
