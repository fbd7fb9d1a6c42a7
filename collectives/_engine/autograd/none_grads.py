"""Prepares the graph upstream of an exchange for a ``None`` gradient.

An exchange can return a gradient to some ranks only, as in a broadcast or at the end of an open
ring. DDP handles that. FSDP and DeepSpeed ZeRO reduce only the gradients that exist locally, so
they would hang, or silently sum the gradients of different parameters.

Such parameters therefore get zeros instead of ``None``. The zeros are added at the parameter rather
than at the exchange, where a non-finite derivative in between would turn them into NaN.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from ..._utils.torch_internals import (
    forward_ad_active,
    is_hook_node,
    is_sharded_parameter,
    is_sparse_embedding_node,
    is_to_local_node,
    transforms_active,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..._protocol.plan import Spec

_VISITED = "collectives.visited"


def propagate_none_grads(ctx: Any) -> None:
    """Let ``None`` flow from a node to the leaves, and give sharded parameters zeros instead.

    Call this from a ``backward`` that may return ``None`` where other ranks return a gradient.
    Repeated calls visit each node of the graph only once.
    """
    stack = [ctx]
    while stack:
        for node, _ in stack.pop().next_functions:
            if node is None or _VISITED in node.metadata:
                continue
            # Storing the edges does the work of graph.protect, without a second walk.
            node.metadata[_VISITED] = node.next_functions
            if is_sparse_embedding_node(node):  # Never sharded, and SparseAdam rejects dense zeros.
                continue
            stack.append(node)
            # Other custom Functions keep their zeros, because their backward may communicate.
            if is_hook_node(node):
                node.set_materialize_grads(False)
            elif is_to_local_node(node):  # DTensor's other Functions fail on plain zeros.
                node.set_materialize_grads(True)
            leaf = getattr(node, "variable", None)
            if isinstance(leaf, torch.nn.Parameter) and is_sharded_parameter(leaf):
                node.register_prehook(partial(_fill_none_grad, leaf))


def replace_placeholders(
    specs: Sequence[Spec], devices: Sequence[torch.device], placeholders: Sequence[Tensor]
) -> list[Tensor]:
    """Return tensors that are never read, to take the place of a receiver's ``placeholders``.

    The placeholders get no gradient, but they stay in the graph, because DDP and FSDP wait for the
    backward pass to reach the parameters that they were computed from.
    """
    tensors = [
        torch.empty((), dtype=spec.dtype, device=device).expand(spec.shape)
        for spec, device in zip(specs, devices, strict=True)
    ]
    if transforms_active() or forward_ad_active():
        return tensors
    return list(_Replace.apply(tensors, *placeholders))  # type: ignore[no-untyped-call]


class _Replace(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, tensors: list[Tensor], *placeholders: Tensor) -> tuple[Tensor, ...]:
        ctx.set_materialize_grads(False)
        ctx.like = [(x.shape, x.dtype, x.device) for x in placeholders]
        return tuple(x.detach() for x in tensors)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        recorded = [x for x in gradients if x is not None and x.requires_grad]
        if not recorded:
            return (None,) * len(ctx.needs_input_grad)
        # With create_graph=True, only these zeros lead the next backward pass to the exchange.
        zero = recorded[0].flatten()[:0].sum().real
        zeros = [zero.to(device, dtype).expand(shape).clone() for shape, dtype, device in ctx.like]
        return None, *zeros


def _fill_none_grad(parameter: Tensor, gradients: Sequence[Tensor | None]) -> None:
    # A hook may not replace None with a tensor. The hooks that reduce .grad run after this one.
    if gradients[0] is None and parameter.grad is None and parameter.requires_grad:
        parameter.grad = torch.zeros_like(parameter, dtype=getattr(parameter, "grad_dtype", None))
