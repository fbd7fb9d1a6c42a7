"""Computes ring and Ulysses attention for transformers models.

We wrap the model's attention function. If the mask is a ``LazyMask`` or ``LocalMask``, the call is
part of a sharded forward pass and we handle it. All other calls go straight to the original
function. Since the mask is an ordinary layer argument, activation checkpointing passes it again
when it recomputes the layer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn

from .._core import Group, RingSequence, autocast_inputs, rank_error
from ..sharded import ShardedTensor
from ..sharded.layout import Layout, Split
from ..sharded.local import assemble, localize
from ..sharded.local_map import map_heads
from ..torch_internals import disable_subclass_functions
from .allowlist import is_from_transformers
from .kernels import intercept_registered, intercepted
from .masks import Band, LazyMask, MaskRecipe
from .requirements import assumed_parameters

# Returns the output, of shape (batch_size, seq_len, heads, head_dim), and the attention
# weights.
type AttentionFunction = Callable[..., tuple[Tensor, Tensor | None]]

# Arguments that models pass down to every layer. They describe the batch as a whole, and SDPA
# ignores them.
BATCH_ARGUMENTS = (
    "cu_seq_lens_k",
    "cu_seq_lens_q",
    "ignore_index",
    "labels",
    "logits_to_keep",
    "max_length_k",
    "max_length_q",
    "num_items_in_batch",
    "output_hidden_states",
    "output_router_logits",
    "return_dict",
    "seq_idx",
    "shift_labels",
)
# Options that ring attention supports. Like SDPA, it gets the sliding window from the mask.
_RING_OPTIONS = (*BATCH_ARGUMENTS, "is_causal", "position_ids", "scaling", "sliding_window")
_SINKS = "s_aux"  # The argument that transformers uses for its per-head attention sinks.
# Every attention function starts with these parameters, although their names may vary.
_PARAMETERS = assumed_parameters("eager_attention_forward")


class Projections(NamedTuple):
    """The attention inputs, each of shape (batch_size, heads, seq_len, head_dim)."""

    query: Tensor
    key: Tensor
    value: Tensor

    def map(self, function: Callable[[Tensor], Tensor]) -> Projections:
        """Apply a function to the query, key and value."""
        return Projections(function(self.query), function(self.key), function(self.value))


@dataclass(frozen=True)
class AttentionCall:
    """A model's attention function, plus all its arguments except query, key, value and mask."""

    function: AttentionFunction
    module: nn.Module
    options: dict[str, Any]

    @property
    def is_independent_along_heads(self) -> bool:
        """Whether we know how to handle every tensor in ``options`` when splitting by head."""
        tensors = {name for name, x in self.options.items() if isinstance(x, Tensor)}
        return tensors <= {*BATCH_ARGUMENTS, "position_ids", _SINKS}


@dataclass(frozen=True)
class LocalMask:
    """Replaces the mask in a layer that runs on local tensors, and computes its attention."""

    attend: Callable[[AttentionCall, Projections], Tensor]


def intercept_attention(implementation: str, namespaces: Sequence[dict[str, Any]]) -> None:
    """Wrap an implementation's attention function, plus each model's own "eager" function."""
    from transformers import AttentionInterface

    intercept_registered(AttentionInterface, implementation, _attention, _has_sharded_mask)
    for namespace in namespaces:
        eager = namespace.get("eager_attention_forward")
        if eager is not None:
            namespace["eager_attention_forward"] = intercepted(eager, _attention, _has_sharded_mask)


def _has_sharded_mask(*args: object, **kwargs: object) -> bool:
    return any(isinstance(x, LazyMask | LocalMask) for x in (*args, *kwargs.values()))


def _attention(
    function: AttentionFunction, /, *args: object, **kwargs: object
) -> tuple[Tensor, Tensor | None]:
    """Handle a call to the attention function during a sharded forward pass."""
    options = dict(_PARAMETERS.bind(args, kwargs))
    mask = options.pop("attention_mask", None)
    has_unknown_positionals = len(args) > len(_PARAMETERS.positional)
    has_inputs = options.keys() >= {"module", *Projections._fields}
    if has_unknown_positionals or not has_inputs or not isinstance(mask, LazyMask | LocalMask):
        return function(*args, **kwargs)  # This materializes the mask and runs on sharded tensors.

    module = options.pop("module")
    qkv = Projections(options.pop("query"), options.pop("key"), options.pop("value"))
    call = AttentionCall(function, module, options)
    if isinstance(mask, LocalMask):
        return mask.attend(call, qkv), None

    recipe = mask.recipe
    if mask.is_edited:
        return function(module, *qkv, recipe.dense, **options)
    is_requested_by_model = "output_attentions" in recipe.inner_outputs
    returns_weights = is_requested_by_model or options.get("output_attentions")
    if returns_weights or not isinstance(qkv.query, ShardedTensor):
        return _run_original(call, qkv, recipe)
    if not uses_ring(call, qkv, recipe):
        return attend_by_heads(call, qkv, recipe), None

    layout = recipe.conversion.layout(qkv.query.size(2), dim=-2)
    with disable_subclass_functions():
        local_qkv = qkv.map(partial(localize, layout=layout))
    output = attend_on_ring(call, local_qkv, recipe)
    with disable_subclass_functions():
        return assemble(output, output_layout(layout)), None


def output_layout(layout: Layout) -> Layout:
    """Return the attention output's layout, where the token dimension comes before the heads."""
    return layout.moved({-2: -3})


def uses_ring(call: AttentionCall, qkv: Projections, recipe: MaskRecipe) -> bool:
    """Return whether to use ``ring_attention``'s code, with any of its methods.

    That code reimplements SDPA. Otherwise, we run the model's own function on some of the heads.
    """
    obstacle = _obstacle_to_ring(call, qkv, recipe)
    if obstacle is None:
        return True
    if recipe.conversion.method == "ring":
        raise rank_error(
            recipe.conversion.exchange,
            "context_parallel",
            f"ring attention cannot reproduce {type(call.module).__name__}, which uses {obstacle}",
            'Pass method="auto".',
        )
    return False


def _obstacle_to_ring(call: AttentionCall, qkv: Projections, recipe: MaskRecipe) -> str | None:
    """Describe the feature that ring attention can't reproduce, or return None if there's none."""
    if recipe.implementation != "sdpa":
        return f"{recipe.implementation} attention"
    if not is_from_transformers(call.function):
        return "a custom attention function"
    for name, value in call.options.items():
        if name not in _RING_OPTIONS and _is_set(value):
            return f"the option {name}"
    if recipe.band is None or not _agrees_with_band(call, qkv, recipe.band):
        return "a mask other than a causal band or padding"
    return None


def _is_set(option: object) -> bool:
    """Return whether an option is enabled. ``dropout=0.0`` and ``softcap=None`` aren't."""
    if isinstance(option, int | float):
        return bool(option)
    return option is not None


def _agrees_with_band(call: AttentionCall, qkv: Projections, band: Band) -> bool:
    """Return whether the module's ``is_causal`` matches ``band``, with as many keys as queries.

    When a mask is trivial, the unconverted model omits it and SDPA relies on ``is_causal`` instead.
    Ring attention only looks at ``band``, so it would give a different result if the two disagreed.
    """
    is_causal = call.options.get("is_causal")
    if is_causal is None:
        is_causal = getattr(call.module, "is_causal", True)
    has_one_key_per_query = qkv.query.size(2) == qkv.key.size(2)
    return bool(is_causal) == band.is_causal and has_one_key_per_query


def attend_on_ring(call: AttentionCall, qkv: Projections, recipe: MaskRecipe) -> Tensor:
    """Run ``ring_attention``'s code on local tensors."""
    conversion = recipe.conversion
    band = recipe.band
    assert band is not None
    split = conversion.layout(recipe.seq_len, dim=-2).splits[-2]
    sequence = RingSequence(
        conversion.exchange,
        split.group,
        lengths=split.counts,
        method=conversion.method,
        zigzag=True,
        documents=recipe.documents,
        padding_attends=band.has_padding,
    )
    if split.group != conversion.ring_group:
        sequence = _on_two_axes(sequence, split, conversion.ring_group)
    scale = call.options.get("scaling")
    output = sequence.attend(
        *qkv, is_causal=band.is_causal, window_size=band.window_size, scale=scale
    )
    return output.transpose(1, 2).contiguous()


def _on_two_axes(sequence: RingSequence, split: Split, ring: Group) -> RingSequence:
    """Run the ring along one of the split's axes, and split the heads along the other."""
    group = split.group
    positions = np.arange(len(group.ranks)).reshape(group.shape)
    if ring.axes[0] != group.axes[0]:  # The ranks that split the heads have to be consecutive.
        positions = positions.T
    order = positions.ravel().tolist()
    shards: dict[int, tuple[range, ...]] = dict.fromkeys(order, ())
    for owner, bounds in zip(split.owners.tolist(), pairwise(split.bounds.tolist()), strict=True):
        shards[owner] += (range(*bounds),)
    ranks = tuple(group.ranks[position] for position in order)
    return sequence._replace(
        group=replace(group, ranks=ranks, position=order.index(group.position)),
        method=positions.shape[1],
        shards=tuple(shards.values()),
    )


def attend_by_heads(call: AttentionCall, qkv: Projections, recipe: MaskRecipe) -> Tensor:
    """Run Ulysses attention: each rank calls the model's function on a subset of the heads."""
    if not _divides_heads(call, qkv, recipe):
        # Fall back to the sharded tensor rules, which leave the queries in place and gather the
        # keys and values.
        output, _ = _run_original(call, qkv, recipe)
        return output

    def attend(query: Tensor, key: Tensor, value: Tensor, sinks: Tensor | None) -> Tensor:
        local_qkv = Projections(query, key, value)
        local_call = _for_local_heads(call, local_qkv, sinks)
        output, _ = _run_original(local_call, local_qkv, recipe)
        return output.transpose(1, 2)

    by_heads = map_heads(attend, in_dims=(1, 1, 1, 0), out_dims=1)
    heads_first: Tensor = by_heads(*qkv, call.options.get(_SINKS))
    return heads_first.transpose(1, 2).contiguous()


def _divides_heads(call: AttentionCall, qkv: Projections, recipe: MaskRecipe) -> bool:
    if not call.is_independent_along_heads:
        return False
    if not is_from_transformers(call.function):
        return False  # A custom function may depend on the head count, e.g. for ALiBi slopes.
    has_head_for_each_rank = qkv.query.size(1) >= len(recipe.conversion.group.ranks)
    runs_on_sharded_tensors = recipe.implementation in ("sdpa", "eager")
    return has_head_for_each_rank or not runs_on_sharded_tensors


def _for_local_heads(call: AttentionCall, qkv: Projections, sinks: Tensor | None) -> AttentionCall:
    """Return a copy of the call with the module and options adjusted for this rank's heads."""
    module = copy(call.module)
    vars(module)["num_key_value_groups"] = qkv.query.size(1) // qkv.key.size(1)
    if sinks is None:
        return AttentionCall(call.function, module, call.options)
    for name, parameter in module.named_parameters(recurse=False):
        if parameter is call.options[_SINKS]:
            vars(module)[name] = sinks
    return AttentionCall(call.function, module, call.options | {_SINKS: sinks})


def _run_original(
    call: AttentionCall, qkv: Projections, recipe: MaskRecipe
) -> tuple[Tensor, Tensor | None]:
    """Call the model's function with the mask that the unconverted model would pass."""
    if call.options.get("position_bias") is None:
        (cast_query,) = autocast_inputs(qkv.query)
        mask = recipe.additive(cast_query.dtype)
    else:
        # Keep the mask boolean. The model's attention function has its own way of merging the mask
        # with position_bias, and an additive mask would change the result for tokens that can only
        # attend to padding.
        mask = recipe.original
    options = call.options
    if mask is None and recipe.is_causal and "is_causal" in options:
        # Attention modules that pass is_causal only set it to True if there's no mask. This module
        # saw our lazy mask where it would normally see None, so we have to set the option
        # ourselves.
        options = options | {"is_causal": True}
    return call.function(call.module, *qkv, mask, **options)
