"""Irregular graph topologies shared by the tests."""

from __future__ import annotations

import networkx

from collectives import Graph


def star(size: int) -> Graph:
    """Return a star centered on rank 0, with Metropolis weights."""
    return Graph.from_networkx(networkx.star_graph(size - 1)).metropolis()


def hypercube(size: int) -> Graph:
    """Return a graph connecting ranks that differ by one bit. ``size`` must be a power of two."""
    network = networkx.hypercube_graph(size.bit_length() - 1)
    return Graph.from_networkx(networkx.convert_node_labels_to_integers(network)).metropolis()
