"""Raises an error if a gradient may count an output once for every rank that has a copy of it.

The graph shows whether an output only depends on an input through a result that multiple ranks got
(see ``_engine/copies.py``). It doesn't show whether they all went on to compute the same output,
because labels and other data aren't in the graph. So in that case, we ask the user.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from ..._utils.reporting import rank_error, see_docs
from ..._utils.torch_internals import (
    backward_pass_id,
    inside_backward,
    is_plain_backward,
)
from ..._utils.torch_internals.frames import running_grad_call
from ..communicator import Communicator
from ..copies import count_holders

_WATCH = "collectives.shared_results"
_SEE_DOCS = see_docs("errors.md#same-loss")


def watch_torch_grad(
    communicator: Communicator, arguments: Sequence[Tensor], results: Sequence[Tensor]
) -> None:
    """Check any ``torch.autograd.grad`` call that reaches ``results``, which other ranks share."""
    nodes: set[Any] = {x.grad_fn for x in results} - {None}
    # In backward, the caller is a custom Function that's recomputing its forward pass.
    if nodes and not inside_backward():
        watch = _Watch(communicator, arguments)
        for node in nodes:
            node.metadata[_WATCH] = watch
            node.register_prehook(watch.check)


class _Watch:
    """The hook on one collective's results."""

    _checked_pass = -1

    def __init__(self, communicator: Communicator, arguments: Sequence[Tensor]) -> None:
        self._communicator = communicator
        self._argument_ids = set(map(id, arguments))
        self._thread = threading.current_thread()

    def check(self, _: object) -> None:
        """Raise an error if the running ``torch.autograd.grad`` call would count copies."""
        if is_plain_backward() or _Watch._checked_pass == backward_pass_id():
            return
        _Watch._checked_pass = backward_pass_id()
        outputs, inputs = running_grad_call(self._thread)
        # The gradient of the results themselves with respect to the arguments is just the adjoint.
        nodes: list[Any] = [y.grad_fn for y in outputs]
        if all(node and node.metadata.get(_WATCH) is self for node in nodes):
            inputs = [x for x in inputs if id(x) not in self._argument_ids]
        # Other libraries take the gradients of parameters and then average them.
        inputs = [x for x in inputs if not isinstance(x, nn.Parameter)]
        count = max(filter(None, count_holders(outputs, inputs)), default=0)
        if count > 1:
            reasons = _reasons_not_to_divide(create_graph=torch.is_grad_enabled())
            hint = (
                "Use exchange.grad, or give your library a separate function (not for training)"
                " using functional's collectives with these ranks' group=: for a shared input,"
                " start with x = functional.all_reduce(x, 'mean'); otherwise, return"
                " functional.all_reduce(output, 'mean', same_loss=True),"
                f" or just output if {reasons}."
            )
            raise _ambiguity_error(self._communicator, "torch.autograd.grad", count, hint)


def check_counts(
    where: Communicator, counts: set[int | None], *, same_loss: bool | None, create_graph: bool
) -> None:
    """Check the ``counts`` that :func:`count_holders` found for an ``exchange.grad`` call.

    Raises:
        ArgumentError: If ``same_loss`` is needed but missing, or if we can't count the copies.
    """
    count = max(filter(None, counts), default=0)
    reasons = _reasons_not_to_divide(create_graph=create_graph)
    if None in counts or (same_loss and (count == 0 or len(counts) > 1)):
        raise rank_error(
            where,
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
        raise _ambiguity_error(where, "grad", count, hint)


def _reasons_not_to_divide(*, create_graph: bool) -> str:
    """Describe the programs whose gradient is already right. Hints must name them first."""
    # With create_graph=True, a loss on the gradient may reach DDP, but that doesn't fix its value.
    into_ddp = "" if create_graph else " or backpropagate it into DDP"
    # Ask for the output's value, since dividing it by the size may compute a mean or offset copies.
    return (
        "their outputs differ or aren't the single-process value, or you later divide or average"
        f" this gradient{into_ddp}"
    )


def _ambiguity_error(where: Communicator, operation: str, count: int, hint: str) -> Exception:
    problem = f"{count} ranks share a collective's result, so it would count {count} times"
    return rank_error(where, operation, problem, f"{hint} {_SEE_DOCS}")
