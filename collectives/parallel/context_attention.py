"""The attention implementation that ``context_parallel`` registers with transformers.

A sharded call passes a ``ShardedMask`` as the model's ``attention_mask``. The model hands it to the
mask function, which adds the sliding window, and then to each layer. Because it is an ordinary
layer argument, activation checkpointing replays it. Calls without one use SDPA.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import torch

from ..errors import ArgumentError
from ..utils.compiler import disable_compile

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor, nn

IMPLEMENTATION = "collectives"

# Models pass these to the attention function, but they do not affect its result. As in SDPA, the
# mask determines the sliding window. Any other option that is set is refused.
_IGNORED_OPTIONS = (
    "cache_position",
    "logits_to_keep",
    "output_hidden_states",
    "position_ids",
    "return_dict",
    "sliding_window",
)


@dataclass(frozen=True)
class ShardedMask:
    """A placeholder for the attention mask of a full sequence of ``seq_len`` tokens.

    ``attend(query, key, value, scale=, window_size=)`` computes attention for the local shard.
    """

    attend: Callable[..., Tensor]
    seq_len: int
    window_size: int | None = None
    ndim = 4

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the equivalent mask tensor, which transformers reads."""
        return (1, 1, self.seq_len, self.seq_len)


def unsupported(
    name: str, reason: str, remedy: str = "train this model without context parallelism"
) -> ArgumentError:
    """Return the error for a module or option whose result would change under sharding."""
    return ArgumentError(f"context_parallel: cannot shard {name} exactly: {reason}; {remedy}")


def is_set(option: object) -> bool:
    """Return whether an option has a value other than None, False or zero."""
    return bool(option) if isinstance(option, int | float) else option is not None


def register() -> None:
    """Register the attention and mask functions with transformers."""
    from transformers import AttentionInterface, AttentionMaskInterface

    AttentionInterface.register(IMPLEMENTATION, _attention)
    AttentionMaskInterface.register(IMPLEMENTATION, _create_mask)


@disable_compile
def _create_mask(*, attention_mask: Any = None, **options: Any) -> Any:
    from transformers import AttentionMaskInterface

    if not isinstance(attention_mask, ShardedMask):
        return AttentionMaskInterface()["sdpa"](attention_mask=attention_mask, **options)  # type: ignore[no-untyped-call]
    # Evaluate three rows of the model's mask at full length to confirm that it is a causal band.
    seq_len, window_size = attention_mask.seq_len, options.get("local_size")
    keys = torch.arange(seq_len, device="cpu")
    queries = keys[[0, seq_len // 2, -1], None]
    band = (keys <= queries) & (queries - keys < (window_size or seq_len))
    if (options["mask_function"](keys[0], keys[0], queries, keys) != band).any():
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
        if option not in _IGNORED_OPTIONS and is_set(setting):
            raise unsupported(name, f"ring attention does not support {option}")
    window_size = attention_mask.window_size
    output = attention_mask.attend(query, key, value, scale=scale, window_size=window_size)
    return output.transpose(1, 2).contiguous(), None
