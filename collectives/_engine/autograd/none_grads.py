"""Prepares the graph upstream of an exchange for a ``None`` gradient.

An exchange may return a gradient on only some ranks, e.g. in a broadcast or at the boundary of a
non-periodic ring. DDP can handle that, but FSDP and DeepSpeed ZeRO only reduce the gradients that
exist locally. They would either hang or silently sum gradients from different parameters.

To prevent that, we give their parameters zeros instead of ``None``. We insert the zeros at the
parameter rather than at the exchange, because a non-finite derivative anywhere in between would
turn them into NaN.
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
    """Propagate ``None`` from an autograd node to the leaves, but give sharded parameters zeros.

    Call this from any ``backward`` that may return ``None`` while other ranks return a gradient.
    Each node in the graph is only visited once, even across repeated calls.
    """
    stack = [ctx]
    while stack:
        for node, _ in stack.pop().next_functions:
            if node is None or _VISITED in node.metadata:
                continue
            # Mark the node as visited by storing its edges. Like autograd_graph.protect, this keeps
            # a deep graph from overflowing the stack when it's freed, and it saves us a second
            # traversal.
            node.metadata[_VISITED] = node.next_functions
            if is_sparse_embedding_node(node):
                # Skip sparse embeddings. They're never sharded, and SparseAdam rejects dense zeros.
                continue
            stack.append(node)
            # Pass None through the identity nodes that FSDP2 and module backward hooks insert.
            # Other custom Functions still get zeros, because their backward may communicate.
            if is_hook_node(node):
                node.set_materialize_grads(False)
            elif is_to_local_node(node):
                # Turn None into zeros at DTensor.to_local's node, which wraps them in a DTensor.
                # DTensor's other Functions would fail if they were given plain zero tensors.
                node.set_materialize_grads(True)
            leaf = getattr(node, "variable", None)
            if isinstance(leaf, torch.nn.Parameter) and is_sharded_parameter(leaf):
                node.register_prehook(partial(_fill_none_grad, leaf))


def replace_placeholders(
    specs: Sequence[Spec], devices: Sequence[torch.device], placeholders: Sequence[Tensor]
) -> list[Tensor]:
    """Replace a receiver's ``placeholders`` with dummy tensors that are never read.

    The placeholders don't get a gradient, but they stay in the graph, because DDP and FSDP wait for
    the backward pass to reach the parameters they were computed from.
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
        # With create_graph=True, the next backward pass can only reach the exchange through these
        # zeros.
        zero = recorded[0].flatten()[:0].sum().real
        zeros = [zero.to(device, dtype).expand(shape).clone() for shape, dtype, device in ctx.like]
        return None, *zeros


def _fill_none_grad(parameter: Tensor, gradients: Sequence[Tensor | None]) -> None:
    # Hooks aren't allowed to replace None with a tensor, so set .grad directly. The hooks that
    # reduce .grad run after this one.
    if gradients[0] is None and parameter.grad is None and parameter.requires_grad:
        parameter.grad = torch.zeros_like(parameter, dtype=getattr(parameter, "grad_dtype", None))
