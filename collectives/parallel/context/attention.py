"""The attention implementation that ``context_parallel`` registers with transformers.

A sharded call passes a ``ShardedMask`` as the model's ``attention_mask``. The model hands it to the
mask function, which adds the sliding window, and then to each layer. Because it is an ordinary
layer argument, activation checkpointing replays it. Calls without one, and all
calls of encoders, use SDPA.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from ...errors import ArgumentError
from ...utils.compiler import disable_compile
from ...utils.torch_internals import disable_subclass_functions
from ..sharded.local import assemble, localize

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor, nn

    from ..sharded.layout import Layout

IMPLEMENTATION = "collectives"
_GENERAL_REMEDY = "pass embedding=model.get_input_embeddings(), which gathers where it has to"

# Models pass these to the attention function, but they do not affect its result. As in SDPA, the
# mask determines the sliding window. Any other option that is set is refused.
_IGNORED_OPTIONS = (
    "cache_position",
    "ignore_index",
    "labels",
    "logits_to_keep",
    "num_items_in_batch",
    "output_hidden_states",
    "position_ids",
    "return_dict",
    "shift_labels",
    "sliding_window",
)


@dataclass(frozen=True)
class ShardedMask:
    """A placeholder for the attention mask of ``size = (batch_size, seq_len)`` tokens.

    ``attend(query, key, value, scale=, window_size=)`` computes attention for the local shard.
    ``layout`` is that of the queries, or None inside a layer that runs on local tensors.
    """

    attend: Callable[..., Tensor]
    size: tuple[int, ...]
    layout: Layout | None = None
    window_size: int | None = None
    ndim = 4

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the equivalent mask tensor, which transformers reads."""
        return (1, 1, self.size[1], self.size[1])


def unsupported(name: str, reason: str, remedy: str = _GENERAL_REMEDY) -> ArgumentError:
    """Return the error for a module or option whose result would change under sharding."""
    return ArgumentError(f"context_parallel: cannot shard {name} exactly: {reason}; {remedy}")


def register() -> None:
    """Register the attention and mask functions with transformers, if it is in use."""
    if transformers := sys.modules.get("transformers"):
        transformers.AttentionInterface.register(IMPLEMENTATION, _attention)
        transformers.AttentionMaskInterface.register(IMPLEMENTATION, _create_mask)


def use_implementation(model: Any) -> None:
    """Make a model of transformers call the functions in this file."""
    register()
    model.set_attn_implementation(IMPLEMENTATION)


@disable_compile
def _create_mask(*, attention_mask: Any = None, **options: Any) -> Any:
    from transformers.masking_utils import bidirectional_mask_function, sdpa_mask

    if not isinstance(attention_mask, ShardedMask):
        if attention_mask is not None and options["mask_function"] is bidirectional_mask_function:
            # All rows are equal, and a mask of one row stays on the ring. Testing whether it can
            # be skipped would synchronize with the host.
            options.update(q_length=1, allow_is_bidirectional_skip=False)
        return sdpa_mask(attention_mask=attention_mask, **options)
    # Confirm that the model's mask is a causal band, on three rows and just above the diagonal.
    (batch_size, seq_len), window_size = attention_mask.size, options.get("local_size")
    samples, keys = (torch.arange(n, device="cpu") for n in (batch_size, seq_len))
    allows = partial(options["mask_function"], samples[:, None, None], keys[0])
    queries = keys[[0, seq_len // 2, -1], None]
    band = (keys <= queries) & (queries - keys < (window_size or seq_len))
    if (allows(queries, keys) != band).any() or allows(keys[:-1], keys[1:]).any():
        raise unsupported("the attention mask", "it is neither causal nor a causal sliding window")
    return replace(attention_mask, window_size=window_size)


def _attention(
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Any,
    **options: Any,
) -> Any:
    from transformers import AttentionInterface

    if not isinstance(attention_mask, ShardedMask):
        return AttentionInterface()["sdpa"](module, query, key, value, attention_mask, **options)  # type: ignore[no-untyped-call]
    name, scale = type(module).__name__, options.pop("scaling", None)
    if options.pop("is_causal", getattr(module, "is_causal", True)) is False:
        raise unsupported(name, "it is not causal")
    if options.get("dropout"):
        remedy = "load the model with attention_dropout=0 (attn_pdrop=0 for GPT-2)"
        raise unsupported(name, "it uses attention dropout", remedy)
    for option, setting in options.items():
        is_set = bool(setting) if isinstance(setting, int | float) else setting is not None
        if is_set and option not in _IGNORED_OPTIONS:
            raise unsupported(name, f"ring attention does not support {option}")
    attend = partial(attention_mask.attend, scale=scale, window_size=attention_mask.window_size)
    if (layout := attention_mask.layout) is None:
        output = attend(query, key, value)
    else:
        output = _attend_sharded(attend, layout, query, key, value)
    return output.transpose(1, 2).contiguous(), None


@disable_compile
def _attend_sharded(attend: Callable[..., Tensor], layout: Layout, *qkv: Tensor) -> Tensor:
    with disable_subclass_functions():
        return assemble(attend(*(localize(x, layout) for x in qkv)), layout, qkv[0])
