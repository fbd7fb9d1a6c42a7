"""Walks an autograd graph from its outputs toward its leaves."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


def walk(
    roots: Iterable[Any], edges_of: Callable[[Any], Any] = attrgetter("next_functions")
) -> Iterator[Any]:
    """Yield the nodes ``roots`` and all nodes that they depend on, once each.

    ``edges_of`` returns the entries of a node's ``next_functions`` that the walk follows.
    """
    stack = list(roots)
    visited = {None}  # An input that needs no gradient has no node.
    while stack:
        node = stack.pop()
        if node not in visited:
            visited.add(node)
            yield node
            stack += [parent for parent, _ in edges_of(node)]
