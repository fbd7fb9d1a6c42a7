"""Walks an autograd graph from its outputs toward its leaves.

A walk costs about as much as the host's share of the nodes' backward pass, so avoid walking a whole
model in a step that repeats. ``tests/engine/autograd/test_cost_of_depth.py`` checks this.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any


def walk(
    roots: Sequence[Any],
    edges_of: Callable[[Any], Any] = attrgetter("next_functions"),
    ends: Iterable[Any] = (),
) -> Iterator[Any]:
    """Yield each node in ``roots``, and each node they depend on, exactly once.

    ``edges_of`` takes a node and returns the ``next_functions`` entries to follow. Nodes in
    ``ends`` are neither yielded nor followed.
    """
    stack = list(roots)
    visited = {None, *ends}  # Inputs that don't require grad have None as their node.
    while stack:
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
