"""Recognizes a loss that only requires grad because of ``join``, for Lightning's DDP safeguard."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Any

from torch import Tensor

from ..._utils.autograd_graph import walk


def is_constant(roots: Sequence[object], parameters: Container[Tensor]) -> bool:
    """Return whether the graph behind ``roots`` has no exchanges and none of ``parameters``.

    Exchanges that are only attached to the graph by ``join`` don't count.
    """
    for node in walk(roots, _edges_without_joined_token):
        if hasattr(node, "chain_position") or getattr(node, "variable", None) in parameters:
            return False
    return True


def _edges_without_joined_token(node: Any) -> Any:
    return node.next_functions[:-1] if hasattr(node, "is_join") else node.next_functions
