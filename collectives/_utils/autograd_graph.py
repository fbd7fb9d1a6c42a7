"""Walks an autograd graph from its outputs toward its leaves.

Reading ``grad_fn`` or ``next_functions`` creates a Python object for the autograd node. In torch
2.13 and 2.14, the node keeps that object alive, and PyTorch then frees the graph recursively
instead of in a loop. A deep graph will overflow the stack::

    for _ in range(100_000):
        x = x + 1
        x.grad_fn
    del x  # Segfaults. With a 1 MiB stack, it only takes 10,000 nodes.

To avoid this, call :func:`protect` from any code that might visit more than
``MAX_UNPROTECTED_NODES`` nodes in a graph, even if the visits are spread over many calls.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any

MAX_UNPROTECTED_NODES = 1000
_EDGES = "collectives.edges"


def protect(roots: Iterable[Any]) -> None:
    """Make it safe to free ``roots`` and the nodes they depend on without overflowing the stack.

    Each node is visited only once, even across multiple calls.
    """
    mark_new_nodes(roots, _EDGES)


def mark_new_nodes(
    roots: Iterable[Any], marker: str, edges_of: Callable[[Any], Any] | None = None
) -> list[Any]:
    """Like :func:`walk`, but skip the nodes that an earlier call with this ``marker`` returned.

    We mark a node by storing its tuple of edges on it, so these tuples end up owning the last
    references to the parent nodes. That protects the nodes, because Python, unlike PyTorch, limits
    its recursion depth when freeing nested tuples.
    """
    new_nodes = []
    stack = list(roots)
    while stack:
        node = stack.pop()
        if node is not None and marker not in node.metadata:
            edges = node.metadata[marker] = node.next_functions
            new_nodes.append(node)
            for parent, _ in edges if edges_of is None else edges_of(node):
                stack.append(parent)
    return new_nodes


def walk(
    roots: Sequence[Any],
    edges_of: Callable[[Any], Any] = attrgetter("next_functions"),
    ends: Iterable[Any] = (),
) -> Iterator[Any]:
    """Yield each node in ``roots``, and each node they depend on, exactly once.

    ``edges_of`` takes a node and returns the ``next_functions`` entries to follow. Nodes in
    ``ends`` are neither yielded nor followed. A long walk calls :func:`protect` on the graph, even
    if the caller stops iterating early.
    """
    stack = list(roots)
    visited = {None, *ends}  # Inputs that don't require grad have None as their node.
    while stack:
        if roots and len(visited) + len(stack) > MAX_UNPROTECTED_NODES:
            protect(roots)
            roots = ()
        node = stack.pop()
        if node not in visited:
            visited.add(node)
            yield node
            stack += [parent for parent, _ in edges_of(node)]


def edges_without_tokens(node: Any) -> list[tuple[Any, int]]:
    """Return a node's edges, except the ones that only order the backward pass.

    Those are a join's last input, and any edge to a chained node's first output.
    """
    if hasattr(node, "is_join"):
        return list(node.next_functions[:-1])
    return [
        (parent, index)
        for parent, index in node.next_functions
        if index > 0 or not hasattr(parent, "chain_position")
    ]
