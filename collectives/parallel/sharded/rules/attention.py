"""The rule for ``scaled_dot_product_attention``. The queries always stay sharded.

If possible, the keys and values travel around a ring. The ring cannot serve dropout or a mask that
differs between the queries. With a bias for each head, as in T5, the ranks then trade their tokens
for whole heads, as in DeepSpeed-Ulysses. Otherwise, each rank gathers the keys and values.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from ..._core import RingSequence, autocast_inputs
from ..dispatch import Function, function_rule, require
from ..generators import seed_shard
from ..layout import Split
from ..local import assemble, localize, relayout, replicate
from ..tensor import ShardedTensor, is_split, layout_of
from .operands import fits, is_sharded_along, without_empty_shards

if TYPE_CHECKING:
    from ..layout import Layout

_HEADS = -3
_TOKENS = -2
_FEATURES = -1

# The score of a masked key. Its weight underflows to zero, but float32 still resolves it.
_MASKED_SCORE = -(2.0**20)
# The fused kernels need equal head dimensions that are multiples of 8.
_MASK_FEATURE_COUNT = 8
# With a smaller scale, the features that represent a mask would overflow in fp16.
_MIN_SCALE_WITH_MASK = 1e-3


class _Attention(NamedTuple):
    """The arguments of a call. ``options`` has the keywords ``scale`` and ``enable_gqa``."""

    query: Tensor
    key: Tensor
    value: Tensor
    mask: Tensor | None
    dropout_p: float
    is_causal: bool
    options: dict[str, Any]

    @property
    def scale(self) -> float:
        """The factor of the scores."""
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
    require(query.numel() > 0, "queries that are not empty")
    _require_matching_shapes(query, key, value, batch_layout)
    has_two_masks = attn_mask is not None and is_causal
    require(not has_two_masks, "either attn_mask or is_causal")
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
    """Pass the call on if it is invalid, or if it broadcasts in a way that the shards cannot."""
    require(query.dim() == key.dim(), "queries and keys with the same number of dimensions")
    values_match = key.shape[:_FEATURES] == value.shape[:_FEATURES]
    require(values_match, "one value for each key")
    features_match = key.size(_FEATURES) == query.size(_FEATURES)
    require(features_match, "as many features in keys as in queries")
    # The keys are divided among the ranks like the samples and heads of the queries.
    batches_match = fits(batch_layout, key.shape)
    require(batches_match, "keys for each sharded sample or head of the queries")


# ---- with all keys on every rank -----------------------------------------------------------------


def _with_all_keys(func: Function, call: _Attention) -> Tensor:
    """Let this rank's queries attend to all keys of their samples and heads."""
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
    elif is_causal and token_layout.splits:  # The kernel would count this rank's queries from 0.
        mask = _causal_mask(call, token_layout)
        is_causal = False
    # The ranks that share the tokens use the same keys and values, so their gradients are summed.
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
    """Return whether sharding the heads in place of the tokens divides every input evenly."""
    # Any other mask would be needed whole by each rank, and it is larger than the keys.
    if call.mask is None or not _is_plain_bias_per_head(call.mask):
        return False
    splits = layout_of(call.query).splits
    shards_tokens_but_not_heads = _TOKENS in splits and _HEADS not in splits
    if not shards_tokens_but_not_heads or not is_split(call.key):
        return False
    if call.query.dim() < call.mask.dim():  # torch will reject the call.
        return False
    head_count = call.query.size(_HEADS)
    if call.key.size(_HEADS) != head_count:
        return False
    rank_count = len(splits[_TOKENS].counts)
    return head_count % rank_count == 0


def _is_plain_bias_per_head(mask: Tensor) -> bool:
    """Return whether a mask is not sharded, and stores separate values for each head."""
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
        # Each layer computes such a bias anew. The fused kernels save their mask for backward,
        # and a view would keep the whole bias alive.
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


# ---- on a ring -----------------------------------------------------------------------------------


def _ring_supports(call: _Attention) -> bool:
    """Return whether ring attention supports the shapes, the mask and the options of a call."""
    query = call.query
    key = call.key
    if not is_sharded_along(query, _TOKENS) or not is_split(key):
        return False
    if call.dropout_p:
        return False

    # The ring can share keys between heads, but cannot broadcast them in other ways.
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
    """Return whether a mask is boolean and equal for all queries, without reading it."""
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
    """Let this rank's queries attend to the keys of one rank after another."""
    layout = layout_of(call.query)
    key_split, is_zigzag = _split_of_keys(call)
    key_layout = layout.replaced({_TOKENS: key_split})
    if call.is_causal:  # The ring assumes that a rank's queries and keys are the same tokens.
        layout = key_layout
    query = localize(call.query, layout)
    key = localize(call.key, key_layout)
    value = localize(call.value, key_layout)

    has_keys = None
    if call.mask is not None:
        first_row = call.mask[..., :1, :]
        is_visible = first_row.mT  # Like the keys, this has one row per token.
        has_keys = is_visible.any(_TOKENS, keepdim=True)
        # Samples without any key attend to all of them, and their output is zeroed afterward.
        is_masked = localize(has_keys & ~is_visible, key_layout)
        query, key, value = _with_mask_features(query, key, value, is_masked, call.scale)

    ring = RingSequence(layout.exchange, key_split.group, key_split.counts, zigzag=is_zigzag)
    inputs = [_with_one_batch_dim(x) for x in (query, key, value)]
    y = ring.attend(*inputs, is_causal=call.is_causal, scale=call.scale)
    leading_shape = query.shape[:_FEATURES]
    y = y.view(*leading_shape, y.size(_FEATURES))
    if has_keys is not None:
        feature_count = call.value.size(_FEATURES)
        y = y[..., :feature_count]  # This drops the features that represent the mask.
        batch_layout = layout.without([_TOKENS])
        y = y * localize(has_keys, batch_layout)
    return assemble(y, layout, like=call.query)


def _split_of_keys(call: _Attention) -> tuple[Split, bool]:
    """Return the split in which the keys enter the ring, and whether it is the zigzag."""
    query_split = layout_of(call.query).splits[_TOKENS]
    group = query_split.group
    size = call.key.size(_TOKENS)
    if call.is_causal:
        # Only a causal mask depends on the order of the tokens. The ring supports two orders:
        # consecutive and zigzag.
        is_zigzag = query_split != Split.even(group, size)
        return Split.even(group, size, zigzag=is_zigzag), is_zigzag
    key_split = layout_of(call.key).splits.get(_TOKENS)
    if key_split is not None and key_split.group == group:
        return key_split, False
    return Split.even(group, size), False


def _with_one_batch_dim(x: Tensor) -> Tensor:
    """Reshape a tensor with any number of dimensions to (batch, heads, tokens, features)."""
    return x[None, None].flatten(0, -4)


def _with_mask_features(
    query: Tensor, key: Tensor, value: Tensor, is_masked: Tensor, scale: float
) -> tuple[Tensor, Tensor, Tensor]:
    """Append features whose product masks keys, because the fused kernels take no mask.

    The new features are ``f`` in every query, ``-f`` in a masked key, and 0 in any other key. With
    8 of them, the score of a masked key changes by ``-8 * f * f * scale``. Skipping the keys
    instead would require reading the mask on the host.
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
