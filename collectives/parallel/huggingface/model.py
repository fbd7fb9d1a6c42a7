"""Applies context parallelism to transformers text models.

We only shard the tokens, at the point where they enter the text model. In a vision-language model,
that's after the image embeddings have been merged in. The model keeps its own ``attention_mask``,
``position_ids`` and attention implementation.

A call goes through up to three modules: the model with its head, the backbone, and the text model.
The user may call any of them directly, and may have overridden any ``forward`` with an arbitrary
signature. So at each level, we handle only the arguments that we can identify by name and leave the
rest to the next level. Missing an argument never gives a wrong result, because operations on
sharded tensors are always correct.
"""

from __future__ import annotations

import sys
import warnings
from dataclasses import fields
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from ...errors import GatherWarning
from .._core import (
    disable_compile,
    inline_or_skip,
    pickled_class,
    pickled_function,
    pytree,
    rank_error,
)
from ..arguments import CallArguments
from ..consistency import comparable_inputs
from ..conversion import AttachedForward
from ..sharded import full_tensor
from .allowlist import is_allowlisted_forward
from .attention import intercept_attention
from .cache import CACHE_NAMES, MissingCache, find_caches
from .compiling import compile_only_callees
from .kernels import intercept_kernels
from .layers import LayerForward
from .masks import intercept_masks
from .probe import probe
from .state import TextConversion, running, running_conversion

if TYPE_CHECKING:
    from transformers import PreTrainedModel
    from transformers.utils.generic import ModelOutput


_TOKEN_ARGUMENTS = ("input_ids", "inputs_embeds")
_UNSHARDED_ARGUMENTS = ("attention_mask", "position_ids")
_INNER_OUTPUTS = ("output_attentions", "output_router_logits")


def convert_model(conversion: TextConversion) -> None:
    """Override ``forward`` on a model and its layers."""
    model = conversion.model
    text_model = conversion.text_model
    # PEFT calls forward() directly, which would bypass a forward hook.
    for module in {model, model.base_model, text_model}:
        conversion.add_override(_ShardedForward(conversion, module))

    paths = {module: path for path, module in text_model.named_modules()}
    layers = [module for module in paths if _is_layer(module)]
    blocks: set[nn.Module] = set()
    inside_layers: set[nn.Module] = set()
    for layer in layers:
        blocks.update(filter(_is_block, layer.children()))
        inside_layers.update(layer.modules())

    for module, path in paths.items():
        if _is_layer(module):
            conversion.layers.append(LayerForward(conversion, module, path))
        elif module in blocks:
            conversion.sublayers.append(LayerForward(conversion, module, path))
        elif module not in inside_layers and _is_rotary_embedding(module):
            hook = module.register_forward_pre_hook(_shard_positions, with_kwargs=True)
            conversion.add_hook(hook)
    for forward in (*conversion.layers, *conversion.sublayers):
        conversion.add_override(forward)


def _is_layer(module: nn.Module) -> bool:
    from transformers.modeling_layers import GradientCheckpointingLayer

    return isinstance(module, GradientCheckpointingLayer)


def _is_block(module: nn.Module) -> bool:
    """Return whether a module has children. Leaves like norms and projections need no override."""
    return len(list(module.children())) > 0


def _is_rotary_embedding(module: nn.Module) -> bool:
    # Rotary embeddings don't share a base class, so go by name. A wrong guess only affects speed.
    return "Rotary" in type(module).__name__


@pickled_function("parallel.shard_positions")
@disable_compile
def _shard_positions(
    _module: nn.Module, args: tuple[object, ...], kwargs: dict[str, object]
) -> tuple[tuple[object, ...], dict[str, object]]:
    """Shard a rotary embedding's positions, so that it only computes this rank's tokens."""
    conversion = running_conversion()
    if conversion is None or conversion.is_paused:
        return args, kwargs

    def shard(x: Tensor) -> Tensor:
        has_positions = x.dim() >= 2 and not x.is_floating_point()
        if not has_positions:
            return x
        return conversion.shard(x, dim=-1)

    args, kwargs = pytree.tree_map_only(Tensor, shard, (args, kwargs))
    return args, kwargs


@pickled_class("parallel.sharded_forward")
class _ShardedForward(AttachedForward):
    """Overrides ``forward`` on a model, backbone or text model. A call may start at any of them."""

    conversion: TextConversion

    def __init__(self, conversion: TextConversion, module: nn.Module) -> None:
        super().__init__(conversion, module)
        self.is_text_model = module is conversion.text_model

    @compile_only_callees
    def _run(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        conversion = self.conversion
        if not conversion.is_active():
            return self.original(*args, **kwargs)
        arguments = self.bind(args, kwargs)
        self._reject_missing_cache(arguments)
        is_outermost = running_conversion() is not conversion
        if is_outermost:
            if _is_generation(arguments):
                self._warn_if_training()
                return conversion.unsharded(self.call_original, arguments)
            self._begin(arguments)

        arguments = self._prepare(arguments)
        with running(conversion):
            if self._would_fill_unwanted_cache(arguments):
                return self._call_without_cache(arguments)
            return self.call_original(arguments)

    @disable_compile
    def _reject_missing_cache(self, arguments: CallArguments) -> None:
        if any(isinstance(cache, MissingCache) for cache in find_caches(arguments)):
            raise rank_error(
                self.conversion.exchange,
                "context_parallel",
                "the cache you passed came from a sharded call, which does not fill the cache",
                "Convert the model with embedding=model.get_input_embeddings(), which keeps the"
                " cache. If you're only generating text, you can instead use generate(), or pass"
                " use_cache=True and no labels to the first call.",
            )

    @disable_compile
    def _warn_if_training(self) -> None:
        if self.conversion.model.training and torch.is_grad_enabled():
            warnings.warn(
                "context_parallel: a call that uses a cache is not sharded, so every rank will"
                " compute the full sequence. The results are still correct, but you won't save any"
                " memory. This happens if you pass a cache, use prefix tuning, or pass"
                " use_cache=True without labels.",
                GatherWarning,
                stacklevel=2,
            )

    @disable_compile
    def _begin(self, arguments: CallArguments) -> None:
        """Set up a sharded call. This runs once per call, in the outermost converted module."""
        conversion = self.conversion
        values = [arguments[name] for name in sorted(arguments)]
        inputs = comparable_inputs(values, conversion.exchange.device)
        batch = [x for x in inputs if x.dim() > 0]
        conversion.begin_call(batch)
        conversion.has_labels = arguments.get("labels") is not None
        conversion.inner_outputs = frozenset()
        text_model = conversion.text_model
        classes = [type(module) for module in text_model.modules()]
        _intercept_functions(text_model, set(classes))

        structure = [cls.__qualname__ for cls in classes]
        is_single_rank = len(conversion.group.ranks) == 1
        if is_single_rank or structure == conversion.probed_structure:
            return
        # Take the device from the batch, because FSDP may keep the parameters on the CPU until
        # their module runs.
        device = batch[0].device
        conversion.unsharded(probe, conversion, device)
        conversion.probed_structure = structure

    @disable_compile
    def _prepare(self, arguments: CallArguments) -> CallArguments:
        """Record which outputs the call requests, and shard or gather each argument as needed."""
        conversion = self.conversion
        conversion.inner_outputs |= {
            name for name in _INNER_OUTPUTS if self._option(arguments, name)
        }
        changes = {}
        for name in _UNSHARDED_ARGUMENTS:
            if name in arguments:
                changes[name] = full_tensor(arguments[name])
        if self.is_text_model:
            for name in _token_names(arguments):
                changes[name] = conversion.shard(arguments[name])
        return arguments.replace(changes)

    @disable_compile
    def _would_fill_unwanted_cache(self, arguments: CallArguments) -> bool:
        """Return whether we need to disable the cache here. Most configs enable it by default.

        A cache that's left enabled stores sharded tensors. The results are still correct, but none
        of the layers can run on local tensors.
        """
        conversion = self.conversion
        if not self._option(arguments, "use_cache") or find_caches(arguments):
            return False
        if not conversion.is_decoder:
            return False
        if arguments.get("use_cache") and not conversion.has_labels:
            return False  # It's a generation call that an outer forward's signature hid from us.
        if self._has_checkpoints() and not torch.is_grad_enabled():
            return False  # Whether this creates a cache depends on the transformers version.
        # Leave a user-defined forward alone, since we don't know what it accepts or returns.
        return is_allowlisted_forward(self.original) and self.parameters.accepts("use_cache")

    @inline_or_skip
    def _call_without_cache(self, arguments: CallArguments) -> object:
        """Run without a cache, but use the same mask and output fields as if there were one."""
        arguments = arguments.replace({"use_cache": False})
        if self._has_checkpoints():
            return self.call_original(arguments)  # transformers would disable it anyway.
        returns_dict = self._option(arguments, "return_dict")
        arguments = _ignoring_documents(arguments)
        output = self.call_original(arguments.replace({"return_dict": True}))
        output = _with_missing_cache(output)
        if returns_dict:
            return output
        return output.to_tuple()

    @disable_compile
    def _has_checkpoints(self) -> bool:
        model = self.conversion.model
        if not model.training:
            return False
        return any(getattr(module, "gradient_checkpointing", False) for module in model.modules())

    @disable_compile
    def _option(self, arguments: CallArguments, name: str) -> object:
        """Return one of the call's arguments, falling back to its value in the model config."""
        value = arguments.get(name)
        if value is None:
            return getattr(self.conversion.text_model.config, name, None)
        return value


@disable_compile
def _is_generation(arguments: CallArguments) -> bool:
    """Return whether a call continues from a cache or is meant to create one."""
    if find_caches(arguments):
        return True
    return bool(arguments.get("use_cache")) and arguments.get("labels") is None


def _token_names(arguments: CallArguments) -> list[str]:
    """Return the names of the arguments that contain the tokens or their embeddings.

    A subclass may use other names, in which case we assume that the tokens come first. If that's
    wrong, we'll shard some other tensor, but the result will still be correct.
    """
    batches = [name for name, x in arguments.items() if isinstance(x, Tensor) and x.dim() > 1]
    has_usual_names = any(arguments.get(name) is not None for name in _TOKEN_ARGUMENTS)
    if has_usual_names:
        return [name for name in batches if name in _TOKEN_ARGUMENTS]
    return batches[:1]


@disable_compile
def _ignoring_documents(arguments: CallArguments) -> CallArguments:
    """Add an all-ones mask, so that disabling the cache doesn't change which tokens can attend.

    When there's no cache and no mask, transformers detects packed documents from ``position_ids``
    and blocks attention between them. The user's call had a cache, so that must not happen here.
    """
    if arguments.get("position_ids") is None or arguments.get("attention_mask") is not None:
        return arguments
    for name in _TOKEN_ARGUMENTS:
        tokens = arguments.get(name)
        if tokens is not None:
            ones = torch.ones(tokens.shape[:2], dtype=torch.int64, device=tokens.device)
            return arguments.replace({"attention_mask": ones})
    return arguments


@disable_compile
def _with_missing_cache(output: ModelOutput) -> ModelOutput:
    """Put a placeholder in the output's cache field, so that later fields keep their positions."""
    for field in fields(output):  # type: ignore[arg-type]  # Its subclasses are dataclasses.
        if field.name in CACHE_NAMES:
            values = {**output, field.name: MissingCache()}
            return type(output)(**values)
    return output


def _intercept_functions(model: PreTrainedModel, classes: set[type[nn.Module]]) -> None:
    """Wrap the functions that mix tokens.

    This has to be repeated in each new process, and whenever the attention implementation changes.
    """
    implementation = model.config._attn_implementation  # private transformers API
    namespaces = _modeling_namespaces(classes)
    intercept_masks(implementation)
    intercept_attention(implementation, namespaces)
    for namespace in namespaces:
        intercept_kernels(namespace)


def _modeling_namespaces(classes: set[type[nn.Module]]) -> list[dict[str, Any]]:
    """Return the globals of each transformers source file that defines one of ``classes``."""
    files: set[str] = set()
    for cls in classes:
        files.update(base.__module__ for base in cls.__mro__)
    return [vars(sys.modules[name]) for name in files if name.startswith("transformers")]
