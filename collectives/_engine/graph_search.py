"""Searches the autograd graph behind an exchange's inputs, and detaches any that were freed."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Any

from torch import Tensor

from .._utils.autograd_graph import walk
from .._utils.reporting import Ranked, at_rank
from .._utils.torch_internals import forward_ad_active, saved_tensors_freed
from ..errors import ExchangeError

_MAX_VISITED_NODES = 1000


class GraphSearch:
    """Remembers which autograd nodes are reachable from the end of the token chain.

    Otherwise, every exchange in a rollout would search the graph of all earlier time steps again.
    """

    def __init__(self) -> None:
        self._reached: set[object] = set()

    def detach_freed(
        self, where: Ranked, inputs: Sequence[Tensor], *, is_on_chain: bool
    ) -> tuple[Sequence[Tensor], bool]:
        """Return the inputs for a new autograd node, and whether all their graphs have been freed.

        Any input whose graph has been freed, such as a loss that's logged after ``backward()``, is
        detached. Otherwise, the next backward pass would follow the token into the freed graph.

        Args:
            where: This rank, for error messages.
            inputs: The new node's inputs.
            is_on_chain: Whether the new node will become the end of the chain.
        """
        freed = []
        for x in inputs:
            node = x.grad_fn
            if node and node not in self._reached:
                searched = self._search_live_node(node)
                if searched is None:
                    freed.append(id(x))
                elif is_on_chain:
                    self._reached |= searched
        if not freed:
            return inputs, False
        are_all_freed = len(freed) == sum(x.requires_grad for x in inputs)
        if not forward_ad_active():
            inputs = [_detach_as_leaf(where, x) if id(x) in freed else x for x in inputs]
        return inputs, are_all_freed

    def reset(self) -> None:
        """Forget the reachable nodes, because the chain was closed or is being freed."""
        self._reached.clear()

    def _search_live_node(self, root: Any) -> set[object] | None:
        """Search for a path from ``root`` to a leaf or an exchange that avoids freed nodes.

        Returns:
            The nodes visited during the search, or ``None`` if there's no such path.
        """
        stack = [(root, 0)]
        visited = set()
        while stack:
            node, _ = stack.pop()
            if node is None or node in visited:
                continue
            visited.add(node)
            edges = node.next_functions
            if not edges:
                return visited
            position = getattr(node, "chain_position", None)  # Our nodes' ChainPosition.
            if saved_tensors_freed(node) or (position and position.is_freed):
                continue
            if position or node in self._reached or len(visited) > _MAX_VISITED_NODES:
                return visited
            stack += edges
        return None


def count_intact(nodes: Sequence[Any]) -> int:
    """Return how many of ``nodes`` come before the first one that leads to a freed node."""
    visited = set()

    def new_edges(node: Any) -> Any:
        edges = () if node in visited else node.next_functions
        visited.add(node)
        return edges

    for i, node in enumerate(nodes):
        if any(map(saved_tensors_freed, islice(walk([node], new_edges), _MAX_VISITED_NODES))):
            return i
    return len(nodes)


def _detach_as_leaf(where: Ranked, x: Tensor) -> Tensor:
    """Replace a tensor whose graph has been freed with a leaf that rejects gradients."""
    leaf = x.detach().requires_grad_()
    leaf.register_hook(partial(reject_gradient, at_rank(where)))
    return leaf


def reject_gradient(here: str, gradient: Tensor | None) -> None:
    """Raise an error unless the gradient for a tensor with a freed graph is ``None``."""
    if gradient is not None:
        raise ExchangeError(
            "a gradient arrived for a tensor whose graph was freed before its exchange was"
            f" complete {here}. Pass retain_graph=True to the earlier backward(), but note that"
            " DDP only averages the first backward() after each forward pass. If you don't need"
            " the tensor's gradient, detach it instead."
        )
