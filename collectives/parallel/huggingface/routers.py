"""Wraps the router logits that an MoE layer records locally in sharded tensors.

With ``output_router_logits=True``, a hook of transformers on each router appends its logits to a
list. The model then returns that list, and computes its auxiliary loss from it. The routers of a
local layer see only this rank's tokens, so the layer replaces their entries when it ends.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._core import rank_error
from ..sharded.layout import Layout

if TYPE_CHECKING:
    from torch import Tensor
    from transformers import PreTrainedModel


def records_router_logits(model: PreTrainedModel) -> bool:
    """Return whether a model collects router logits with hooks, and not from its layers' output."""
    return "router_logits" in model.can_record_outputs


def recorded_router_logits() -> list[Tensor]:
    """Return the list to which the routers append in this thread, or else an empty one."""
    from transformers.utils.output_capturing import _active_collector

    collected = _active_collector.get() or {}  # type: ignore[no-untyped-call]
    logits: list[Tensor] = collected.get("router_logits", [])
    return logits


def router_layout(logits: Tensor, tokens: Layout, batch_size: int) -> Layout:
    """Return the layout of a local router's logits, given one with the tokens in dimension -2.

    Most routers flatten the batch to ``(batch_size * seq_len, num_experts)``. If the ranks 0, 1, 0
    own the runs of one sample, then they own those of two samples in the order 0, 1, 0, 0, 1, 0.
    """
    split = tokens.splits[-2]
    if logits.shape[-2:-1] == (batch_size * split.count,):
        return Layout(tokens.exchange, {-2: split.tiled(batch_size)})
    if logits.shape[-3:-1] == (batch_size, split.count):
        return tokens
    raise rank_error(
        tokens.exchange,
        "context_parallel",
        f"router logits of shape {tuple(logits.shape)} do not have one row for each of this rank's"
        f" {batch_size} x {split.count} tokens",
        "pass embedding=model.get_input_embeddings()",
    )
