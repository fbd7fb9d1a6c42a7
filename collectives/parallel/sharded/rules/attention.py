"""The rule for ``scaled_dot_product_attention``. The queries always stay sharded.

Where possible, we run the same code as ``ring_attention``. That doesn't support dropout or masks
that vary by query. In those cases, if the mask is a per-head bias (as in T5), each rank calls SDPA
on some of the heads. Otherwise, each rank gathers the keys and values.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ..._core import Method, RingSequence, autocast_inputs
from ..dispatch import Function, function_rule, require
from ..generators import seed_shard
from ..layout import Layout, Split
from ..local import assemble, localize, relayout, replicate
from ..tensor import ShardedTensor, is_split, layout_of
from .operands import fits, is_sharded_along, split_within, without_empty_shards

_HEADS = -3
_TOKENS = -2
_FEATURES = -1

# The score given to masked keys. It's low enough for the softmax weight to underflow to zero, but
# not so large in magnitude that float32 can't resolve it.
_MASKED_SCORE = -(2.0**20)
# The fused kernels require the head dimensions to be equal and a multiple of 8.
_MASK_FEATURE_COUNT = 8
# With a smaller scale, the extra features that encode the mask would overflow in fp16.
_MIN_SCALE_WITH_MASK = 1e-3


class _Attention(NamedTuple):
    """The arguments of an attention call. ``options`` contains ``scale`` and ``enable_gqa``."""

    query: Tensor
    key: Tensor
    value: Tensor
    mask: Tensor | None
    dropout_p: float
    is_causal: bool
    options: dict[str, Any]

    @property
    def scale(self) -> float:
        """The factor that the attention scores are multiplied by."""
        scale: float | None = self.options.get("scale")
        if scale is None:
            return float(self.query.size(_FEATURES) ** -0.5)
        return scale


@function_rule(F.scaled_dot_product_attention)
def _attention(
    func: Function,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    **options: object,
) -> Tensor:
    layout = layout_of(query)
    batch_layout = layout.without([_TOKENS])
    require(_FEATURES not in layout.splits, "unsharded features")
    require(query.numel() > 0, "non-empty queries")
    _require_matching_shapes(query, key, value, batch_layout)
    has_two_masks = attn_mask is not None and is_causal
    require(not has_two_masks, "at most one of attn_mask and is_causal")
    query, key, value = autocast_inputs(query, key, value)
    have_same_dtype = query.dtype == key.dtype == value.dtype
    require(have_same_dtype, "queries, keys and values of the same dtype")

    call = _Attention(query, key, value, attn_mask, dropout_p, is_causal, options)
    if _ring_supports(call):
        return _on_ring(call)
    return _with_all_keys(func, call)


def _require_matching_shapes(
    query: Tensor, key: Tensor, value: Tensor, batch_layout: Layout
) -> None:
    """Decline the call if it's invalid or broadcasts in a way that we can't do with shards."""
    require(query.dim() == key.dim(), "queries and keys with the same number of dimensions")
    values_match = key.shape[:_FEATURES] == value.shape[:_FEATURES]
    require(values_match, "one value for each key")
    features_match = key.size(_FEATURES) == query.size(_FEATURES)
    require(features_match, "queries and keys with the same number of features")
    # The keys get sharded by sample and head in the same way as the queries.
    batches_match = fits(batch_layout, key.shape)
    require(batches_match, "keys that match the queries in the sharded batch and head dimensions")


# ---- attention with gathered keys ----------------------------------------------------------------


def _with_all_keys(func: Function, call: _Attention) -> Tensor:
    """Compute attention between this rank's queries and all keys for the same samples and heads."""
    layout = layout_of(call.query)
    if _can_split_heads(call):
        group = layout.splits[_TOKENS].group
        head_count = call.query.size(_HEADS)
        heads = Split.even(group, head_count)
        layout = layout.without([_TOKENS])
        layout = layout.replaced({_HEADS: heads})
    layout = without_empty_shards(layout)
    token_layout = layout.only([_TOKENS])
    batch_layout = layout.without([_TOKENS])

    mask = None
    is_causal = call.is_causal
    if call.mask is not None:
        mask = _local_mask(call.mask, layout)
    elif is_causal and token_layout.splits:
        # With is_causal, the kernel would assume that this rank's queries start at position 0.
        mask = _causal_mask(call, token_layout)
        is_causal = False
    # Ranks with different tokens use the same keys and values, so we sum their gradients.
    key = localize(call.key, batch_layout)
    key = replicate(key, token_layout)
    value = localize(call.value, batch_layout)
    value = replicate(value, token_layout)
    query = localize(call.query, layout)

    restore_generators = seed_shard(layout, query.device)
    try:
        y = func(query, key, value, mask, call.dropout_p, is_causal, **call.options)
    finally:
        restore_generators()
    result = assemble(y, layout, like=call.query)
    return relayout(result, layout_of(call.query))


def _can_split_heads(call: _Attention) -> bool:
    """Return whether we can shard by head instead of by token, with every input split evenly."""
    # Sharding by head only pays off if the mask is a per-head bias. With any other mask, every rank
    # would need the full mask, which is larger than the keys.
    if call.mask is None or not _is_plain_bias_per_head(call.mask):
        return False
    splits = layout_of(call.query).splits
    shards_tokens_but_not_heads = _TOKENS in splits and _HEADS not in splits
    if not shards_tokens_but_not_heads or not is_split(call.key):
        return False
    if call.query.dim() < call.mask.dim():  # PyTorch will reject this call.
        return False
    head_count = call.query.size(_HEADS)
    if call.key.size(_HEADS) != head_count:
        return False
    rank_count = len(splits[_TOKENS].counts)
    return head_count % rank_count == 0


def _is_plain_bias_per_head(mask: Tensor) -> bool:
    """Return whether a mask is a plain tensor that stores separate values for each head."""
    if isinstance(mask, ShardedTensor) or mask.dim() < 3:
        return False
    has_several_heads = mask.size(_HEADS) > 1
    is_expanded = mask.stride(_HEADS) == 0
    return has_several_heads and not is_expanded


def _local_mask(mask: Tensor, layout: Layout) -> Tensor:
    """Return the part of a mask that applies to this rank's queries."""
    local = localize(mask, layout)
    is_partial = local.numel() < mask.numel()
    is_expanded = 0 in local.stride()
    if is_partial and not is_expanded and _is_plain_bias_per_head(mask):
        # Every layer computes its own copy of this bias, and the fused kernels save their mask for
        # backward. Clone the slice, since a view would keep the full bias alive.
        return local.clone()
    return local


def _causal_mask(call: _Attention, token_layout: Layout) -> Tensor:
    """Return the rows of the causal mask that belong to this rank's queries."""
    query = call.query
    key = call.key
    query_positions = torch.arange(query.size(_TOKENS), device=query.device)
    key_positions = torch.arange(key.size(_TOKENS), device=key.device)
    own_positions = localize(query_positions[:, None], token_layout)
    return own_positions >= key_positions


# ---- ring attention ------------------------------------------------------------------------------


def _ring_supports(call: _Attention) -> bool:
    """Return whether ring attention supports a call's shapes, mask and options."""
    query = call.query
    key = call.key
    if not is_sharded_along(query, _TOKENS) or not is_split(key):
        return False
    if call.dropout_p:
        return False

    # Ring attention can share keys across heads, but doesn't support any other broadcasting.
    batch_end = _TOKENS
    if call.options.get("enable_gqa"):
        has_full_groups = query.size(_HEADS) % key.size(_HEADS) == 0
        if has_full_groups:
            batch_end = _HEADS
    if query.shape[:batch_end] != key.shape[:batch_end]:
        return False
    if call.is_causal:
        return query.size(_TOKENS) == key.size(_TOKENS)
    if call.mask is None:
        return True
    return _masks_only_keys(call.mask, key) and call.scale > _MIN_SCALE_WITH_MASK


def _masks_only_keys(mask: Tensor, key: Tensor) -> bool:
    """Return whether a mask is boolean and the same for all queries, without reading its values."""
    if mask.dtype != torch.bool:
        return False
    if not 2 <= mask.dim() <= key.dim():
        return False
    for batch_dim in range(-mask.dim(), _TOKENS):
        broadcasts = mask.size(batch_dim) in (1, key.size(batch_dim))
        if not broadcasts:
            return False
    # A mask has a row for each query and a column for each key.
    if mask.size(-1) != key.size(_TOKENS):
        return False
    has_one_row = mask.size(-2) == 1
    repeats_one_row = mask.stride(-2) == 0
    return has_one_row or repeats_one_row


def _on_ring(call: _Attention) -> Tensor:
    """Compute attention between this rank's queries and each rank's keys in turn."""
    layout = layout_of(call.query)
    key_split, is_zigzag = _split_of_keys(call)
    key_layout = layout.replaced({_TOKENS: key_split})
    # Causal ring attention assumes that a rank's queries and keys cover the same tokens.
    if call.is_causal:
        layout = key_layout
    query = localize(call.query, layout)
    key = localize(call.key, key_layout)
    value = localize(call.value, key_layout)

    has_keys = None
    if call.mask is not None:
        first_row = call.mask[..., :1, :]
        is_visible = first_row.mT  # One row per token, like the keys.
        has_keys = is_visible.any(_TOKENS, keepdim=True)
        # If all of a sample's keys are masked, unmask them for now. We zero that sample's output
        # afterward.
        is_masked = localize(has_keys & ~is_visible, key_layout)
        query, key, value = _with_mask_features(query, key, value, is_masked, call.scale)

    has_query_per_key = layout.splits[_TOKENS].counts == key_split.counts
    method: Method = "auto" if has_query_per_key else "ring"
    ring = RingSequence(layout.exchange, key_split.group, key_split.counts, method, is_zigzag)
    inputs = [_with_one_batch_dim(x) for x in (query, key, value)]
    y = ring.attend(*inputs, is_causal=call.is_causal, scale=call.scale)
    leading_shape = query.shape[:_FEATURES]
    y = y.view(*leading_shape, y.size(_FEATURES))
    if has_keys is not None:
        feature_count = call.value.size(_FEATURES)
        y = y[..., :feature_count]  # Drop the extra features that encode the mask.
        batch_layout = layout.without([_TOKENS])
        y = y * localize(has_keys, batch_layout)
    return assemble(y, layout, like=call.query)


def _split_of_keys(call: _Attention) -> tuple[Split, bool]:
    """Return the split to use for the keys in ring attention, and whether it's in zigzag order."""
    query_split = layout_of(call.query).splits[_TOKENS]
    group = query_split.group
    size = call.key.size(_TOKENS)
    if call.is_causal:
        # Token order only matters with a causal mask. Ring attention supports two orders:
        # consecutive and zigzag.
        is_zigzag = query_split != Split.even(group, size)
        return Split.even(group, size, zigzag=is_zigzag), is_zigzag
    return split_within(group, call.key, _TOKENS), False


def _with_one_batch_dim(x: Tensor) -> Tensor:
    """Reshape a tensor with any number of dimensions to (batch, heads, tokens, features)."""
    return x[None, None].flatten(0, -4)


def _with_mask_features(
    query: Tensor, key: Tensor, value: Tensor, is_masked: Tensor, scale: float
) -> tuple[Tensor, Tensor, Tensor]:
    """Encode a key mask as extra features, because the fused kernels don't accept a mask.

    The new features are ``f`` for every query, ``-f`` for masked keys and 0 for all other keys.
    There are 8 of them, so a masked key's score changes by ``-8 * f * f * scale``. We don't skip
    masked keys instead, because that would require reading the mask on the host.
    """
    feature = (-_MASKED_SCORE / scale / _MASK_FEATURE_COUNT) ** 0.5
    key_feature = (is_masked * -feature).to(key.dtype)
    leading_shape = key.shape[:_FEATURES]
    key_features = key_feature.expand(*leading_shape, _MASK_FEATURE_COUNT)
    key = torch.cat([key, key_features], _FEATURES)
    padding = (0, _MASK_FEATURE_COUNT)
    query = F.pad(query, padding, value=feature)
    value = F.pad(value, padding)
    return query, key, value
