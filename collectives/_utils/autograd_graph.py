"""Walks an autograd graph from its outputs toward its leaves.

Reading ``grad_fn`` or ``next_functions`` creates a Python object for a node. In torch 2.13 and
2.14, the node keeps that object, and is then freed by recursion instead of by torch's loop::

    for _ in range(100_000):
        x = x + 1
        x.grad_fn
    del x  # A segmentation fault. On a stack of 1 MiB, 10,000 nodes are enough.

Code that may see more than ``MAX_UNPROTECTED_NODES`` nodes of a graph, even over many calls, must
therefore call :func:`protect`.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

MAX_UNPROTECTED_NODES = 1000
_EDGES = "collectives.edges"


def protect(roots: Iterable[Any]) -> None:
    """Let ``roots`` and all nodes that they depend on be freed without a stack overflow.

    Each node stores the tuple of its edges, which then holds the last references to the parents.
    Unlike torch, Python limits the depth of the recursion when it frees nested tuples. Repeated
    calls visit each node only once.
    """
    stack = list(roots)
    while stack:
        node = stack.pop()
        if node is not None and _EDGES not in node.metadata:
            edges = node.metadata[_EDGES] = node.next_functions
            for parent, _ in edges:
                stack.append(parent)


def walk(
    roots: Sequence[Any],
    edges_of: Callable[[Any], Any] = attrgetter("next_functions"),
    ends: Iterable[Any] = (),
) -> Iterator[Any]:
    """Yield the nodes ``roots`` and all nodes that they depend on, once each.

    ``edges_of`` returns the entries of a node's ``next_functions`` that the walk follows. The walk
    does not enter the nodes ``ends``. A long walk protects the graph, even if it is abandoned.
    """
    stack = list(roots)
    visited = {None, *ends}  # An input that needs no gradient has no node.
    while stack:
        if roots and len(visited) + len(stack) > MAX_UNPROTECTED_NODES:
            protect(roots)
            roots = ()
        node = stack.pop()
        if node not in visited:
            visited.add(node)
            yield node
            stack += [parent for parent, _ in edges_of(node)]
