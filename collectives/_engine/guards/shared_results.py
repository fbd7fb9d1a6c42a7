"""Keeps an input's gradient from counting an output once for every rank that has a copy of it.

A backward pass differentiates the sum of all ranks' outputs. After ``total = all_reduce(energy)``,
that sum contains the total n times. DDP divides a parameter's ``.grad`` by n, but it doesn't divide
the gradients that ``grad`` returns, such as the forces on atoms.

The graph shows whether an output only depends on an input through a result that multiple ranks got.
It doesn't show whether they all went on to compute the same output, because labels and other data
aren't in the graph. So in that case, we ask the user.

The copies end at a *split*, which is a collective that gives each rank a different result. For
example, a mixture of experts gathers all samples, but ``reduce_scatter`` then returns each rank's
own samples, so no output counts twice.
"""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from ..._utils.autograd_graph import edges_without_tokens
from ..._utils.reporting import rank_error, see_docs
from ..._utils.torch_internals import (
    backward_pass_id,
    inside_backward,
    is_plain_backward,
)
from ..._utils.torch_internals.frames import running_grad_call
from ..communicator import Communicator

_COPYING_COLLECTIVES = ("all_reduce", "all_gather", "broadcast")  # All ranks get the same result.

# The ranks that have the same value, each given as its global rank minus this process's.
type _Holders = frozenset[int]
_LOCAL: _Holders = frozenset()  # For a value that doesn't come from a collective.
type _Path = tuple[Any, _Holders | None, _Holders, bool]
_COPIES = "collectives.copies"
_SPLIT = "collectives.split"
_COMPILED = "collectives.compiled_copies"
_SEE_DOCS = see_docs("errors.md#same-loss")
# The markers that a search could still find. Without this, every search would cover the model.
_live_copies: WeakSet[Copies] = WeakSet()


class Copies:
    """Records whether ``ranks`` all get the same results from the collective ``name``.

    Any name that isn't in ``_COPYING_COLLECTIVES`` marks a split.
    """

    _checked_pass = -1

    def __init__(
        self, communicator: Communicator, name: str, ranks: Sequence[int], *, is_chained: bool
    ) -> None:
        self.is_gather = name == "all_gather"
        self._communicator = communicator
        self._is_chained = is_chained
        self._key = _COPIES if name in _COPYING_COLLECTIVES else _SPLIT
        self._ranks = ranks
        self._thread = threading.current_thread()

    def mark(self, arguments: Sequence[Tensor], results: Sequence[Tensor | None]) -> None:
        """Attach this marker to the autograd nodes of the collective's results."""
        nodes: set[Any] = {x.grad_fn for x in results if x is not None}
        for node in nodes - {None}:
            node.metadata[self._key] = self
            if self._key == _SPLIT:
                continue
            _live_copies.add(self)
            # A function has no grad method that we could point to. In backward, the caller is a
            # custom Function that's recomputing its forward pass.
            if self._is_chained and not inside_backward():
                node.register_prehook(partial(self._check_torch_grad, set(map(id, arguments))))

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

    def _check_torch_grad(self, argument_ids: set[int], _: object) -> None:
        if is_plain_backward() or Copies._checked_pass == backward_pass_id():
            return
        Copies._checked_pass = backward_pass_id()
        outputs, inputs = running_grad_call(self._thread)
        # The gradient of the results themselves with respect to the arguments is just the adjoint.
        nodes: list[Any] = [y.grad_fn for y in outputs]
        if all(node and node.metadata.get(_COPIES) is self for node in nodes):
            inputs = [x for x in inputs if id(x) not in argument_ids]
        # Other libraries take the gradients of parameters and then average them.
        inputs = [x for x in inputs if not isinstance(x, nn.Parameter)]
        count = max(filter(None, _count_holders(outputs, inputs)), default=0)
        if count > 1:
            reasons = _reasons_not_to_divide(create_graph=torch.is_grad_enabled())
            hint = (
                "Use exchange.grad or, if a library makes this call, give it a separate function"
                " (don't train on it) that uses functional's collectives with these ranks' group=:"
                " if they share the input, start it with x = functional.all_reduce(x, 'mean');"
                " if they don't, return functional.all_reduce(output, 'mean', same_loss=True),"
                f" or just the output if {reasons}."
            )
            raise _ambiguity_error(self._communicator, "torch.autograd.grad", count, hint)


def mark_split(
    communicator: Communicator, results: Sequence[Tensor | None], ranks: Sequence[int] = ()
) -> None:
    """Record that each of ``ranks`` (by default, the entire group) has different ``results``."""
    ranks = ranks or range(communicator.size)
    Copies(communicator, "split", ranks, is_chained=False).mark([], results)


def mark_counted_once(communicator: Communicator, result: Tensor) -> None:
    """Record that ``result`` counts as if one rank had it, even if its terms came from copies."""
    Copies(communicator, "all_reduce", [communicator.rank], is_chained=False).mark([], [result])
    mark_split(communicator, [result])


def mark_compiled_copies(communicator: Communicator, name: str, node: Any) -> None:
    """Record that a compiled graph, whose inside we can't see, has the operation ``name``."""
    if name in _COPYING_COLLECTIVES:
        copies = node.metadata[_COMPILED] = Copies(communicator, name, (), is_chained=False)
        _live_copies.add(copies)


def count_copies(
    communicators: Sequence[Communicator],
    outputs: Sequence[Tensor],
    inputs: Sequence[Tensor],
    *,
    same_loss: bool | None,
    create_graph: bool,
) -> int:
    """Return the number that ``exchange.grad`` has to divide its gradients by.

    Raises:
        ArgumentError: If ``same_loss`` is needed but missing, or if we can't count the copies.
    """
    if same_loss is False or not inputs or not any(x.has_real_peers for x in communicators):
        return 1
    counts = _count_holders(outputs, inputs, same_loss=same_loss is True)
    count = max(filter(None, counts), default=0)
    reasons = _reasons_not_to_divide(create_graph=create_graph)
    if None in counts or (same_loss and (count == 0 or len(counts) > 1)):
        raise rank_error(
            communicators[0],
            "grad",
            "can't tell how many ranks have the same output",
            f"Pass same_loss=False and, unless {reasons}, divide the output by the number of ranks"
            f" that compute it and all_reduce the gradient of any input they share. {_SEE_DOCS}",
        )
    if same_loss is None and count > 1:
        hint = (
            f"Pass same_loss=False if {reasons}, and True otherwise; either way, all_reduce the"
            " gradient of any input they share, such as a strain, unless you already do."
        )
        raise _ambiguity_error(communicators[0], "grad", count, hint)
    return max(count, 1)


def _count_holders(
    outputs: Sequence[Tensor], inputs: Sequence[Tensor], *, same_loss: bool = False
) -> set[int | None]:
    """Return, for each input, how many ranks share all that it contributes to the outputs.

    The number is 0 if the input bypasses the collectives, and ``None`` if we can't tell. With
    ``same_loss``, an input that bypasses them must be a copy itself, so that path is ignored.
    """
    groups = {copies.global_ranks() for copies in _live_copies}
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


def _reasons_not_to_divide(*, create_graph: bool) -> str:
    """Describe the programs whose gradient is already right. Hints must name them first."""
    # With create_graph=True, a loss on the gradient may reach DDP, but that doesn't fix its value.
    into_ddp = "" if create_graph else ", backpropagating it into DDP"
    return (
        "their outputs differ or you already compensate by averaging this gradient"
        f"{into_ddp} or dividing by the size"
    )


def _ambiguity_error(where: Communicator, operation: str, count: int, hint: str) -> Exception:
    problem = f"{count} ranks share a collective's result, so it would count {count} times"
    return rank_error(where, operation, problem, f"{hint} {_SEE_DOCS}")
