"""Converts the router logits recorded by a local MoE layer into sharded tensors.

With ``output_router_logits=True``, transformers adds a hook to each router that appends its logits
to a list. The model returns that list and uses it to compute the auxiliary loss. When a layer runs
on local tensors, its routers only see this rank's tokens, so we replace their entries with sharded
tensors once the layer finishes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch import Tensor

from .._core import rank_error
from ..sharded.layout import Layout

if TYPE_CHECKING:
    from transformers import PreTrainedModel


def records_router_logits(model: PreTrainedModel) -> bool:
    """Return whether a model collects router logits with hooks rather than from layer outputs."""
    return "router_logits" in model.can_record_outputs


def recorded_router_logits() -> list[Tensor]:
    """Return the list that this thread's routers append to, or an empty list if there isn't one."""
    from transformers.utils.output_capturing import _active_collector

    collected = _active_collector.get() or {}  # type: ignore[no-untyped-call]
    logits: list[Tensor] = collected.get("router_logits", [])
    return logits


def router_layout(logits: Tensor, tokens: Layout, batch_size: int) -> Layout:
    """Return the layout for the logits of a router that ran on local tensors.

    ``tokens`` is a layout that shards the sequence along dimension -2.

    Most routers flatten the batch to ``(batch_size * seq_len, num_experts)``, so the ownership
    pattern repeats for each sample. If one sample's runs belong to ranks 0, 1, 0, then two samples'
    runs belong to ranks 0, 1, 0, 0, 1, 0.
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
        "Pass embedding=model.get_input_embeddings() to context_parallel.",
    )
