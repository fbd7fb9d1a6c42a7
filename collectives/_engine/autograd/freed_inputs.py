"""Keeps the token chain from leading into a graph that a backward pass has freed.

An exchange between ``join`` and ``backward()`` belongs to the next chain, so the next step's
backward pass would follow its inputs into this step's graph::

    loss = exchange.join(loss)
    logged = exchange.all_reduce(loss)
    loss.backward()  # Frees the graph behind all_reduce's input.

A node's edges can't be changed, so we take the node off the chain. We can't just skip its backward
exchange, because a peer's input may have no graph to free, and that peer would wait for us.
Instead, we add a *bypass* node, which runs the same exchange but has no edge to its inputs.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, override

import torch
from torch import Tensor

from ..._utils.compiler import disable_compile
from ..._utils.reporting import at_rank
from ..._utils.torch_internals import after_backward, will_run_backward
from ..communicator import Communicator
from ..entry_points import short_traceback
from ..graph_search import count_intact, reject_gradient
from ..order import Link
from .token import ChainPosition, empty_output


@disable_compile
def check_after_backward(communicator: Communicator, *_: object) -> None:
    """Bypass the open chain's nodes if the running backward pass frees their inputs' graph."""
    if communicator.order.claim_pass():
        after_backward(partial(_bypass_freed, communicator))


def _bypass_freed(communicator: Communicator) -> None:
    order = communicator.order
    links = order.last_links()
    # Each node leads to the ones before it, so we also have to bypass the later nodes.
    bypassed = links[count_intact([link.token.grad_fn for link in links]) :]
    if not bypassed:
        return
    order.rewind(bypassed)
    # We're still inside backward, where apply_ordered would leave the new node off the chain.
    position = ChainPosition(communicator, order.open_chain(), is_freed=False)
    with torch.enable_grad():
        token, _ = _Bypass.apply(position, order.token, at_rank(communicator), bypassed)
    order.add_link(Link(order.token, token, num_outputs=1))
    order.advance(token)


class _Bypass(torch.autograd.Function):
    """Runs the backward of nodes that were taken off the chain, with ``None`` gradients."""

    @staticmethod
    @override
    def forward(
        ctx: Any, position: ChainPosition, _token: Tensor, here: str, links: Sequence[Link]
    ) -> Any:
        ctx.here = here
        ctx.num_outputs = [link.num_outputs for link in links]
        empty = empty_output(position.backward_device(torch.device("cpu")))
        # Saved tensors are released after backward. Attributes would keep every earlier step alive.
        return position.finish_forward(ctx, [empty], save=[link.token for link in links])

    @staticmethod
    @override
    @short_traceback
    def backward(ctx: Any, *_: Tensor | None) -> tuple[None, None, None, None]:
        _token, *tokens = ctx.chain_position.begin_backward(ctx)
        for token, num_outputs in reversed(list(zip(tokens, ctx.num_outputs, strict=True))):
            node = token.grad_fn
            if not will_run_backward(node):  # It still runs by itself if the loss uses its result.
                for gradient in node.apply(None, *[None] * num_outputs):
                    reject_gradient(ctx.here, gradient)
        return None, None, None, None
