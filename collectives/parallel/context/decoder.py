"""Context parallelism for the decoders of transformers.

The embedding, head and loss run on sharded tensors. The layers run on local ones (see
``layers``), and a ``ShardedMask`` tells their attention about padding and documents.
"""

from __future__ import annotations

import inspect
from dataclasses import fields
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.nn.functional import pad

from ...nn.attention import Shards, zigzag
from ...operations.ring import Route
from ...utils.compiler import disable_compile
from ..data import own_method
from ..sharded import gather
from ..sharded.layout import Layout, Split
from .attention import IMPLEMENTATION, ShardedMask, unsupported, use_implementation
from .checks import ModelTraits, check_config, check_peft, probe
from .layers import LocalForward

if TYPE_CHECKING:
    from .convert import Context

_CACHE_NAMES = ("cache", "past_key_values")


def convert_decoder(model: nn.Module, context: Context) -> None:
    """Replace ``forward`` of a decoder and of its layers. ``model`` may be its PEFT wrapper."""
    from transformers.modeling_layers import GradientCheckpointingLayer

    decoder = context.model
    check_config(decoder)
    check_peft(model)
    use_implementation(decoder)
    if decoder.config._attn_implementation != IMPLEMENTATION:  # private transformers API
        raise unsupported(type(decoder).__name__, "it does not use AttentionInterface")
    # PEFT calls forward() directly, which would bypass a forward hook.
    for module in {decoder, decoder.base_model}:
        module.forward = _ShardedForward(context, module)
    for name, module in decoder.named_modules():
        if isinstance(module, GradientCheckpointingLayer):
            module.forward = LocalForward(module, name, decoder)


class _MissingCache:
    """Stands for the cache of a sharded call. None would restart the sequence without an error."""


class _ShardedForward:
    """Replaces a decoder's ``forward``: shards the tokens and describes their attention mask."""

    def __init__(self, context: Context, module: nn.Module) -> None:
        self.context = context
        # generate() inspects the signature of forward, which inspect finds through __wrapped__.
        self.__wrapped__ = own_method(module, "forward")
        self.traits: ModelTraits | None = None

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if args:
            kwargs.update(zip(inspect.signature(self.__wrapped__).parameters, args, strict=False))
        caches = [kwargs[name] for name in _CACHE_NAMES if kwargs.get(name) is not None]
        if any(isinstance(cache, _MissingCache) for cache in caches):
            remedy = "pass use_cache=True and no labels to the first call, or use generate()"
            raise self.context.invalid("a sharded call does not fill the cache", remedy)
        starts_cache = kwargs.get("use_cache") and kwargs.get("labels") is None
        is_nested = isinstance(kwargs.get("attention_mask"), ShardedMask)
        if self.context.is_paused or caches or starts_cache or is_nested:
            return self.__wrapped__(**kwargs)

        options = {"use_cache": False, "return_dict": True}
        output = self.__wrapped__(**kwargs | self._shard(kwargs) | options)
        config = self.context.model.config
        return_dict = kwargs.get("return_dict")
        if self._uses_cache(kwargs):
            names = [field.name for field in fields(output) if field.name in _CACHE_NAMES]
            output = type(output)(**output, **dict.fromkeys(names[:1], _MissingCache()))
        return_dict = config.return_dict if return_dict is None else return_dict
        return output if return_dict else output.to_tuple()

    @disable_compile
    def _shard(self, kwargs: dict[str, Any]) -> dict[str, Any]:
        """Validate a call, and return the arguments that sharding replaces."""
        context, model = self.context, self.context.model
        name = "inputs_embeds" if kwargs.get("input_ids") is None else "input_ids"
        batch = {key: x for key, x in sorted(kwargs.items()) if isinstance(x, Tensor) and x.dim()}
        self._check_batch(name, batch)
        tokens = batch[name]
        check_config(model)
        if self.traits is None:
            check_peft(model)
            position = context.group.position
            self.traits = context.unsharded(probe, model, model.base_model, tokens.device, position)
        if "attention_mask" in batch:
            batch["attention_mask"] = gather(batch["attention_mask"]) != 0
        if "position_ids" in batch:
            batch["position_ids"] = gather(batch["position_ids"])
        on_host = dict(zip(batch, context.begin_call(list(batch.values())), strict=True))
        ids = self._document_ids(on_host, self.traits, use_cache=self._uses_cache(kwargs))

        seq_len = tokens.size(1)
        group = context.group if seq_len >= len(context.group.ranks) else context.group.along(())
        size, split = len(group.ranks), Split.even(group, seq_len, zigzag=True)
        if ids is not None:
            ids = torch.cat([zigzag(ids, position, size, dim=1) for position in range(size)], 1)
        route = Route(group.ranks, group.position, periodic=True)
        shards = Shards(
            context.exchange,
            route,
            split.counts,
            zigzag=True,
            document_ids=ids,
            padding_attends="attention_mask" in batch,
        )
        layout = Layout(context.exchange, {-2: split}) if size > 1 else None
        positions = batch.get("position_ids", torch.arange(seq_len, device=tokens.device)[None])
        return {
            name: context.shard(tokens),
            "position_ids": context.shard(positions),
            "attention_mask": ShardedMask(
                partial(shards.attend, is_causal=True), tokens.shape[:2], layout
            ),
        }

    def _uses_cache(self, kwargs: dict[str, Any]) -> bool:
        """Return whether the unconverted model would create a cache."""
        model, use_cache = self.context.model, kwargs.get("use_cache")
        if use_cache is None:
            use_cache = getattr(model.config.get_text_config(), "use_cache", False)
        # Activation checkpointing turns the cache off.
        checkpoints = (getattr(m, "gradient_checkpointing", False) for m in model.modules())
        return bool(use_cache) and not (model.training and any(checkpoints))

    def _check_batch(self, name: str, batch: dict[str, Tensor]) -> None:
        keys = (name, "attention_mask", "position_ids")
        shapes = {key: tuple(batch[key].shape) for key in keys if key in batch}
        shape = shapes[name] = shapes.get(name, ())[: 2 if name == "inputs_embeds" else None]
        if shapes.get("position_ids") == (1, *shape[1:]):
            del shapes["position_ids"]
        if len(shape) != 2 or 0 in shape or set(shapes.values()) != {shape}:
            raise self.context.invalid(
                f"expected tensors of shape (batch_size, seq_len), got {shapes}",
                "describe packing with position_ids; a 4-D mask needs embedding=",
            )
        if "position_ids" in batch and batch["position_ids"].is_floating_point():
            remedy = "scale them with rope_parameters"
            raise self.context.invalid("position_ids must be integers", remedy)

    def _document_ids(
        self, batch: dict[str, Tensor], traits: ModelTraits, *, use_cache: bool
    ) -> Tensor | None:
        """Return the ``document_ids`` of the full sequence for ring attention."""
        positions, name = batch.get("position_ids"), type(self.context.model).__name__
        if "attention_mask" not in batch:
            if positions is None:
                return None
            boundaries = positions.diff() != 1
            if boundaries.any() and not traits.separates_documents:
                raise self.context.invalid(
                    f"{name} does not separate packed documents",
                    "pass one document per row, with an attention_mask",
                )
            if boundaries.any() and use_cache:
                raise self.context.invalid(
                    "transformers separates packed documents only if the cache is off",
                    "pass use_cache=False, or an attention_mask if each row is one document",
                )
            return pad(boundaries.cumsum(1), (1, 0))
        valid = batch["attention_mask"] != 0
        if positions is None and traits.positions_depend_on_mask and not valid.all():
            raise self.context.invalid(
                f"{name} derives its position IDs from the attention mask", "pass position_ids"
            )
        # Whether transformers separates such documents depends on its attention implementation.
        if positions is not None and ((positions.diff() < 0) & valid[:, 1:] & valid[:, :-1]).any():
            raise self.context.invalid(
                "packed position_ids together with an attention_mask are ambiguous",
                "omit attention_mask, and give padding the label -100",
            )
        return valid.long() - 1
