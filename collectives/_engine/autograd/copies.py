"""Keeps an input's gradient from counting an output once for every rank that has a copy of it.

A backward pass differentiates the sum of all ranks' outputs. After ``total = all_reduce(energy)``,
that sum contains the total n times. DDP divides a parameter's gradient by n, but nothing divides
the gradient of any other input, such as the positions of atoms.

The graph shows whether an output only depends on an input through a result that multiple ranks got.
It doesn't show whether they all went on to compute the same output, because labels and other data
aren't in the graph. So in that case, we ask the user.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from ..._utils.autograd_graph import edges_without_tokens, protect
from ..._utils.reporting import rank_error, see_docs
from ..._utils.torch_internals import (
    backward_pass_id,
    inside_backward,
    is_plain_backward,
    running_grad_call,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..communicator import Communicator
    from ..endpoint import Endpoint

COPYING_COLLECTIVES = ("all_reduce", "all_gather", "broadcast")  # All ranks get the same result.

# The ranks that have the same value, each given as its global rank minus this process's. The set is
# empty if the value doesn't come from a collective.
_Holders = frozenset[int]
_Trace = Iterator[tuple[Any, _Holders]]
_COPIES = "collectives.copies"
_SEE_DOCS = see_docs("errors.md#same-loss")


class Copies:
    """Marks the results of the collective ``name`` as the same on all of ``ranks``.

    Attributes:
        is_total: Whether we also ask about ``torch.autograd.grad`` calls. We only do for an
            Exchange's ``all_reduce``. A function has no ``grad`` method to point to, and a loss on
            gathered features is how gradient caching works under DDP.
    """

    _checked_pass = -1

    def __init__(self, endpoint: Endpoint, name: str, ranks: Sequence[int]) -> None:
        self._communicator = endpoint.communicator
        is_exchange_sum = name == "all_reduce" and endpoint.settings.is_chained
        # In backward, the caller is a custom Function that's recomputing its forward pass.
        self.is_total = is_exchange_sum and not inside_backward()
        self._ranks = ranks
        self._thread = threading.current_thread()

    def mark(self, arguments: Sequence[Tensor], results: Sequence[Tensor]) -> None:
        """Attach this marker to the autograd nodes of the collective's results."""
        for node in {x.grad_fn for x in results}:
            if node is None:
                continue
            node.metadata[_COPIES] = self
            if self.is_total:
                node.register_prehook(partial(self._check_torch_grad, set(map(id, arguments))))

    def add_to(self, holders: _Holders) -> _Holders:
        """Return the ranks that have the same value after this collective and a later one."""
        global_ranks = self._communicator.connection.global_ranks
        own = global_ranks[self._communicator.rank]
        offsets = frozenset([global_ranks[rank] - own for rank in self._ranks])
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
        # The gradient of all_reduce's own argument is just the operation's adjoint, as in a test.
        inputs = [x for x in _without_parameters(inputs) if id(x) not in argument_ids]
        count = _count_holders(_trace(outputs, only_totals=True), inputs)
        if count > 1:
            raise _ambiguity_error(self._communicator, "torch.autograd.grad", count)


def count_copies(
    communicators: Sequence[Communicator],
    outputs: Sequence[Tensor],
    inputs: Sequence[Tensor],
    *,
    same_loss: bool | None,
) -> int:
    """Return the number that ``exchange.grad`` has to divide its gradients by.

    Raises:
        ArgumentError: If ``same_loss`` is needed but missing, or if we can't count the copies.
    """
    if same_loss is None:
        inputs = _without_parameters(inputs)
    if same_loss is False or not inputs or not any(x.has_real_peers for x in communicators):
        return 1
    where = communicators[0]
    if any(x.order.has_compiled_copies for x in communicators):
        raise _uncountable_error(where, "may come from a collective in compiled code")
    count = _count_holders(_trace(outputs), inputs, same_loss=same_loss is True)
    if same_loss and count == 0:
        raise _uncountable_error(where, "doesn't come from all_reduce, all_gather or broadcast")
    if same_loss is None and count > 1:
        raise _ambiguity_error(where, "grad", count)
    return max(count, 1)


def _without_parameters(inputs: Sequence[Tensor]) -> list[Tensor]:
    return [x for x in inputs if not isinstance(x, nn.Parameter)]


def _count_holders(trace: _Trace, inputs: Sequence[Tensor], *, same_loss: bool = False) -> int:
    """Return how many ranks share everything that an input contributes to the outputs.

    We return the largest number for any input, or 0 if each of them bypasses the collectives. With
    ``same_loss``, an input that bypasses them must be a copy itself, so that path is ignored.
    """
    wanted = {get_gradient_edge(x).node for x in inputs}
    if not wanted:
        return 0
    by_input: dict[object, _Holders] = {}
    num_local = 0
    largest = 0
    for node, holders in trace:
        largest = max(largest, len(holders))
        if node not in wanted or (same_loss and not holders):
            continue
        by_input[node] = by_input.get(node, holders) & holders
        num_local += not holders
        if num_local == len(wanted):
            return 0
    # In a pipeline, the path from the inputs to a broadcast loss leads through other ranks.
    return max(map(len, by_input.values()), default=largest)


def _trace(outputs: Sequence[Tensor], *, only_totals: bool = False) -> _Trace:
    """Yield the nodes behind ``outputs``, each with the ranks that share what a path makes of it.

    The search is breadth-first, so it finds the inputs of a long rollout's last step early.
    """
    roots = [get_gradient_edge(x).node for x in outputs if x.requires_grad]
    protect(roots)
    queue: deque[tuple[Any, _Holders]] = deque((node, frozenset()) for node in roots)
    visited = set()
    while queue:
        node, holders = entry = queue.popleft()
        if node is None or entry in visited:
            continue
        visited.add(entry)
        yield entry
        copies = node.metadata.get(_COPIES)
        if copies is not None and (copies.is_total or not only_totals):
            holders = copies.add_to(holders)
        queue.extend((parent, holders) for parent, _ in edges_without_tokens(node))


def _ambiguity_error(where: Communicator, operation: str, count: int) -> Exception:
    return rank_error(
        where,
        operation,
        f"the output comes from a value that {count} ranks share, so it would count {count} times",
        "If they all compute the same output, such as a total energy, call exchange.grad with"
        " same_loss=True. Pass same_loss=False instead if their outputs differ, or if you'll"
        f" average the gradients across ranks, as for weights. {_SEE_DOCS}",
    )


def _uncountable_error(where: Communicator, reason: str) -> Exception:
    return rank_error(
        where,
        "grad",
        f"can't tell how many ranks have the same output, because it {reason}",
        "Pass same_loss=False. If n ranks compute the same output and you won't average the"
        f" gradients across them, also divide the output by n. {_SEE_DOCS}",
    )
