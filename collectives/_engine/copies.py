"""Counts the ranks that have a copy of an output, so that ``grad`` can count that output once.

A backward pass differentiates the sum of all ranks' outputs. After ``total = all_reduce(energy)``,
that sum contains the total n times. DDP divides a parameter's ``.grad`` by n, but it doesn't divide
the gradients that ``grad`` returns, such as the forces on atoms. To find n, each collective marks
its results' autograd nodes, and ``grad`` searches the graph for those markers.

The copies end at a *split*, which is a collective that gives each rank a different result. For
example, a mixture of experts gathers all samples, but ``reduce_scatter`` then returns each rank's
own samples, so no output counts twice.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from typing import Any
from weakref import WeakValueDictionary

from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from .._utils.autograd_graph import edges_without_tokens
from .._utils.compiler import disable_compile
from .communicator import Communicator

COPYING_COLLECTIVES = ("all_reduce", "all_gather", "broadcast")  # All ranks get the same result.

# The ranks that have the same value, each given as its global rank minus this process's.
type _Holders = frozenset[int]
_LOCAL: _Holders = frozenset()  # For a value that doesn't come from a collective.
type _Path = tuple[Any, _Holders | None, _Holders, bool]
_COPIES = "collectives.copies"
_SPLIT = "collectives.split"
_COMPILED = "collectives.compiled_copies"
# The markers that a search could still find. Without this, every search would cover the model.
# Equal markers are shared, so this doesn't grow with the number of results that a program keeps.
_live_markers: WeakValueDictionary[object, _Marker] = WeakValueDictionary()


class _Marker:
    """Records that ``ranks`` took part in the collective ``name``."""

    def __init__(self, communicator: Communicator, name: str, ranks: Sequence[int]) -> None:
        self.is_gather = name == "all_gather"
        self._communicator = communicator
        self._ranks = ranks

    def register(self) -> _Marker:
        """Return the live marker that's equal to this one, adding this one if there's none."""
        key = (self._communicator, self.is_gather, tuple(self._ranks))
        return _live_markers.setdefault(key, self)

    def global_ranks(self) -> frozenset[int]:
        """Return the global ranks that took part in the collective."""
        global_ranks = self._communicator.connection.global_ranks
        return frozenset([global_ranks[rank] for rank in self._ranks])

    def add_to(self, holders: _Holders) -> _Holders:
        """Return the ranks that this collective and a later one over ``holders`` span together."""
        own = self._communicator.connection.global_ranks[self._communicator.rank]
        offsets = frozenset([rank - own for rank in self.global_ranks()])
        if holders <= offsets or offsets <= holders:
            return holders | offsets
        # The collectives ran along different mesh axes, so together they span a subgrid. Only move
        # along the axes that they don't have in common.
        common = holders & offsets
        steps = [step for step in offsets if {step + x for x in common} <= offsets]
        return frozenset([step + x for step in steps for x in holders])


@disable_compile  # After a graph break, Dynamo may run the caller eagerly and then compile this.
def mark_results(
    communicator: Communicator, name: str, ranks: Sequence[int], results: Sequence[Tensor | None]
) -> None:
    """Mark the ``results`` of a collective over ``ranks`` as copies or as a split, by its name."""
    key = _COPIES if name in COPYING_COLLECTIVES else _SPLIT
    marker = _Marker(communicator, name, ranks)
    nodes: set[Any] = {x.grad_fn for x in results if x is not None}
    for node in nodes - {None}:
        node.metadata[key] = marker.register() if key == _COPIES else marker


def mark_split(
    communicator: Communicator, results: Sequence[Tensor | None], ranks: Sequence[int] = ()
) -> None:
    """Record that each of ``ranks`` (by default, the entire group) has different ``results``."""
    mark_results(communicator, "split", ranks or range(communicator.size), results)


def mark_counted_once(communicator: Communicator, result: Tensor) -> None:
    """Record that ``result`` counts as if one rank had it, even if its terms came from copies."""
    mark_results(communicator, "all_reduce", (communicator.rank,), [result])
    mark_split(communicator, [result])


def mark_compiled_copies(communicator: Communicator, name: str, node: Any) -> None:
    """Record that a compiled graph, whose inside we can't see, has the operation ``name``."""
    if name in COPYING_COLLECTIVES:
        node.metadata[_COMPILED] = _Marker(communicator, name, ()).register()


def count_holders(
    outputs: Sequence[Tensor], inputs: Sequence[Tensor], *, same_loss: bool = False
) -> set[int | None]:
    """Return, for each input, how many ranks share all that it contributes to the outputs.

    The number is 0 if the input bypasses the collectives, and ``None`` if we can't tell. With
    ``same_loss``, an input that bypasses them must be a copy itself, so that path is ignored.
    """
    groups = {marker.global_ranks() for marker in _live_markers.values()}
    if not inputs or not (same_loss or any(len(ranks) != 1 for ranks in groups)):
        return set()
    wanted = {get_gradient_edge(x).node for x in inputs}
    by_input: defaultdict[object, set[_Holders | None]] = defaultdict(set)
    seen = set()
    not_local = set(wanted)
    for node, holders in _trace(outputs):
        seen.add(holders)
        if holders != _LOCAL and len(groups) == 1 and not by_input:
            break  # All remaining paths have these holders, whichever inputs they lead to.
        if node not in wanted or (same_loss and holders == _LOCAL):
            continue
        by_input[node].add(holders)
        if holders == _LOCAL:
            not_local.discard(node)
        if not not_local:
            break
    if by_input:
        return set(map(_count_common, by_input.values()))
    # In a pipeline, the path from the inputs to a broadcast loss leads through other ranks.
    return {_count_common(seen - {_LOCAL} or {_LOCAL})}


def _count_common(paths: set[Any]) -> int | None:
    if _LOCAL in paths:
        return 0
    return None if None in paths else len(frozenset.intersection(*paths))


def _trace(outputs: Sequence[Tensor]) -> Iterator[tuple[Any, _Holders | None]]:
    """Yield the nodes behind ``outputs``, each with the ranks that share what a path makes of it.

    The paths that bypass the collectives come first. The search is breadth-first, so it finds the
    inputs of a long rollout's last step early.
    """
    roots = [get_gradient_edge(x).node for x in outputs if x.requires_grad]
    # Each path also tracks the ranks that its later splits gave different results.
    local: deque[_Path] = deque((x, _LOCAL, _LOCAL, False) for x in roots)
    shared: deque[_Path] = deque()
    visited = set()
    while local or shared:
        node, holders, split, is_reduced = (local or shared).popleft()
        if node is None or (node, holders, split) in visited:
            continue
        visited.add((node, holders, split))
        yield node, holders
        copies = node.metadata.get(_COPIES)
        if _COMPILED in node.metadata:
            holders = None
        elif copies is not None and holders is not None and copies.add_to(split) != split:
            wider = copies.add_to(holders)
            # Between a gather and a sum along another axis, each rank may have used its own data.
            holders = None if copies.is_gather and is_reduced and wider != holders else wider
            is_reduced |= not copies.is_gather
        if _SPLIT in node.metadata:
            split = node.metadata[_SPLIT].add_to(split)
        queue = local if holders == _LOCAL else shared
        for parent, _ in edges_without_tokens(node):
            queue.append((parent, holders, split, is_reduced))
