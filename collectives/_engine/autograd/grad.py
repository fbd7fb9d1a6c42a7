"""Implements ``exchange.grad``, a ``torch.autograd.grad`` that doesn't skip any exchange."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import torch
from torch import Tensor

from ..._utils.reporting import Ranked, rank_error
from .. import guards
from ..communicator import Communicator
from ..copies import count_holders
from .dry_run import is_dry_run


def check_grad_arguments(
    where: Ranked,
    outputs: Sequence[object],
    inputs: Sequence[object],
    grad_outputs: Sequence[object],
) -> None:
    """Raise an ArgumentError if the arguments to :func:`grad` are invalid."""
    for x in (*outputs, *inputs):
        if not isinstance(x, Tensor):
            problem = f"outputs and inputs must be tensors, got {type(x).__name__}"
            raise rank_error(
                where, "grad", problem, "If this rank doesn't have any, pass an empty list."
            )
    for index, x in enumerate(inputs):
        if not cast("Tensor", x).requires_grad:
            problem = f"input {index} does not require grad"
            hint = (
                "If you need its gradient, call requires_grad_() on it before computing the"
                " outputs. If it's frozen, leave it out of the inputs on this rank."
            )
            raise rank_error(where, "grad", problem, hint)
    if len(grad_outputs) != len(outputs):
        problem = f"expected {len(outputs)} grad_outputs, one per output, got {len(grad_outputs)}"
        raise rank_error(where, "grad", problem, "Pass None for a scalar output.")


def grad(
    communicators: Sequence[Communicator],
    outputs: Sequence[Tensor],
    inputs: Sequence[Tensor],
    grad_outputs: Sequence[Tensor | None],
    *,
    retain_graph: bool | None,
    create_graph: bool,
    same_loss: bool | None,
) -> tuple[Tensor | None, ...]:
    """Run ``torch.autograd.grad`` through every exchange since the previous join.

    Autograd skips nodes that aren't on a path from an output to an input. To put an entire token
    chain on that path, we add its last token to the outputs and its root to the inputs.
    """
    count = 1  # The number of ranks that have the same outputs.
    if same_loss is not False and inputs and any(x.has_real_peers for x in communicators):
        counts = count_holders(outputs, inputs, same_loss=same_loss is True)
        guards.in_grad(communicators[0], counts, same_loss=same_loss, create_graph=create_graph)
        if same_loss:
            count = max(filter(None, counts), default=1)
    starts = []
    start_gradients = []
    for output, gradient in zip(outputs, grad_outputs, strict=True):
        # This rank may need to receive gradients from other ranks even if its own outputs don't
        # require grad, so just skip those outputs.
        if output.requires_grad:
            starts.append(output)
            start_gradients.append(gradient)
    for communicator in communicators:
        token = communicator.order.last_token()
        if token is not None and not is_dry_run(communicator, [*outputs, *inputs]):
            starts.append(token)
            start_gradients.append(torch.zeros_like(token))

    if not starts and not torch.is_grad_enabled():
        raise rank_error(
            communicators[0],
            "grad",
            "no output requires grad, and grad mode is disabled",
            "Compute the outputs under torch.enable_grad(). If you're in a Lightning evaluation"
            " loop, also pass inference_mode=False to the Trainer.",
        )
    if not starts:
        return (None,) * len(inputs)
    roots = [communicator.order.root_token for communicator in communicators]
    # All ranks must run the autograd nodes in the same order, because any of them could make an
    # activation checkpoint rerun exchanges. With multithreading, a device's thread would race with
    # the CPU thread that handles the tokens. With create_graph=True, each thread would also number
    # its new nodes separately.
    with torch.autograd.set_multithreading_enabled(False):
        gradients = torch.autograd.grad(
            starts,
            [*inputs, *roots],
            cast("list[Tensor]", start_gradients),
            retain_graph=retain_graph,
            create_graph=create_graph,
            allow_unused=True,
        )
    # Divide the gradients rather than the outputs, since a rank without inputs has no count.
    found: Sequence[Tensor | None] = gradients[: len(inputs)]
    return tuple(x if x is None or count == 1 else x / count for x in found)
