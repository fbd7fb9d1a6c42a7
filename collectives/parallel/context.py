"""Context parallelism for Hugging Face causal language models."""

from __future__ import annotations

import inspect
import warnings
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, pad

from ..engine.plan import find_axis
from ..errors import ArgumentError, ExchangeMismatch
from ..nn import ring_attention, zigzag
from ..operations.ring import check_periodic
from ..utils.compiler import disable_compile
from .context_attention import IMPLEMENTATION, ShardedMask, is_set, register, unsupported
from .context_checks import ModelTraits, check_config, check_peft, probe
from .data import check_fsdp_mesh, check_same_sample, is_replicated

if TYPE_CHECKING:
    from ..engine.plan import Axis
    from ..exchange import Exchange

M = TypeVar("M", bound=nn.Module)

_IGNORE_INDEX = -100
_BATCH_KEYS = ("input_ids", "labels", "attention_mask", "position_ids")
_OPTIONS = ("num_items_in_batch", "output_hidden_states", "return_dict", "use_cache")
# Other arguments have no effect if they are None, False or zero. These have other defaults.
_DEFAULTS = (("ignore_index", _IGNORE_INDEX), ("is_causal", True))
_STATIC_ROPE_TYPES = ("default", "linear", "llama3", "yarn")


def context_parallel(model: M, exchange: Exchange, *, axis: Axis = None) -> M:
    """Make a Hugging Face causal language model shard each sequence across ranks, in place.

    All ranks along ``axis`` call the model with the same full batch (see
    :func:`distributed_sampler`): ``input_ids``, ``labels``, and optionally ``attention_mask`` and
    ``position_ids``, each of shape ``(batch_size, seq_len)``. Each rank computes one shard of the
    tokens, using ring attention. To pack documents, restart ``position_ids`` at each document and
    omit ``attention_mask``.

    The output's ``loss`` is the mean over the valid labels of all ranks of ``exchange``, or their
    sum divided by ``num_items_in_batch`` if that is passed. Once DDP or FSDP2 has averaged the
    gradients over these ranks, they equal those of a single process. ``logits`` and
    ``hidden_states`` cover only the local :func:`~collectives.nn.zigzag` shard. Calls without
    ``labels``, such as those of ``generate``, are not sharded.

    Parameters and ``state_dict`` keys do not change. Each sharded call synchronizes the device with
    the host once, and the first one also tests on a few tokens that the model can be sharded.

    Args:
        model: A causal language model of transformers, or a PEFT model that wraps one.
        exchange: An Exchange over all ranks that train the model. It is first used in forward.
        axis: The periodic mesh axis along which sequences are sharded. It may be omitted if the
            topology has only one axis.

    Returns:
        ``model``.

    Raises:
        ArgumentError: The model or a batch cannot be sharded exactly. The error is raised here or
            in forward, and names the module or option.
        ExchangeMismatch: In forward, the ranks along ``axis`` hold different batches or weights.

    Example:
        >>> from transformers import LlamaConfig, LlamaForCausalLM
        >>> config = LlamaConfig(vocab_size=16, hidden_size=64, num_hidden_layers=1)
        >>> def program(adapter):
        ...     torch.manual_seed(0)
        ...     model = context_parallel(LlamaForCausalLM(config), Exchange(Ring, adapter))
        ...     tokens = torch.arange(12)[None]
        ...     return tuple(model(input_ids=tokens, labels=tokens).logits.shape)
        >>> simulate(2, program)  # 6 of the 12 tokens on each rank
        [(1, 6, 16), (1, 6, 16)]
    """
    base: Any = getattr(model, "get_base_model", lambda: model)()
    is_generative = hasattr(type(base), "can_generate") and base.can_generate()
    if not is_generative or base.config.is_encoder_decoder:
        raise ArgumentError(
            "context_parallel: expected a causal language model of transformers, got"
            f" {type(base).__name__}; convert the model before wrapping it in DDP or compiling it,"
            " and use collectives.nn.ring_attention for other models"
        )
    if isinstance(base.forward, _ShardedForward):
        raise ArgumentError("context_parallel: the model is already converted; convert it once")
    check_config(base)
    check_peft(model)
    register()
    base.set_attn_implementation(IMPLEMENTATION)
    if base.config._attn_implementation != IMPLEMENTATION:  # private transformers API
        raise unsupported(type(base).__name__, "it does not use AttentionInterface")
    # PEFT calls forward() directly, which would bypass a forward hook.
    base.forward = _ShardedForward(base, exchange, axis)
    return model


class _ShardedForward:
    """Replaces a model's ``forward``: shards the batch, runs the model and reduces the loss."""

    def __init__(self, model: Any, exchange: Exchange, axis: Axis) -> None:
        self.model, self.exchange, self.axis = model, exchange, axis
        # generate() inspects the signature of forward, which inspect finds through __wrapped__.
        self.__wrapped__ = vars(model).get("forward") or partial(type(model).forward, model)
        self.traits: ModelTraits | None = None
        # Dynamic and LongRoPE embeddings choose their frequencies by the largest position ID. For
        # these, each shard gets one extra token at that position, which attention and loss ignore.
        rope = getattr(model.config.get_text_config(), "rope_parameters", None) or {}
        ropes = [x for x in (rope, *rope.values()) if isinstance(x, dict) and "rope_type" in x]
        self.extra_token = any(x["rope_type"] not in _STATIC_ROPE_TYPES for x in ropes)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        register()  # A spawned process unpickles the model without calling context_parallel.

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if args:
            kwargs.update(zip(inspect.signature(self.__wrapped__).parameters, args, strict=False))
        if kwargs.get("labels") is None:
            if torch.is_grad_enabled():
                warnings.warn(
                    "context_parallel: the model was called without labels, so every rank computes"
                    " the full sequence; pass labels= and use the returned loss",
                    stacklevel=2,
                )
            return self.__wrapped__(**kwargs)

        inputs, targets = self._shard(kwargs)
        output = self.__wrapped__(**inputs, use_cache=False, return_dict=True)
        if self.extra_token:
            output.logits = output.logits[:, :-1]
            if output.hidden_states:
                output.hidden_states = tuple(x[:, :-1] for x in output.hidden_states)
        logits = output.logits.to(torch.promote_types(output.logits.dtype, torch.float32))
        total = cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="sum")
        # Backward sums over the ranks' copies of the loss, which cancels the averaging in DDP.
        total, count = self.exchange.all_reduce((total, (targets != _IGNORE_INDEX).sum()))
        divisor = kwargs.get("num_items_in_batch")
        loss = total / (count.clamp(min=1) if divisor is None else divisor)
        output = type(output)(loss=loss, **output)
        return output.to_tuple() if kwargs.get("return_dict") is False else output

    @disable_compile
    def _shard(self, kwargs: dict[str, Any]) -> tuple[dict[str, Any], Tensor]:
        """Validate a call, and return the model inputs and next-token targets of this rank."""
        exchange, batch = self.exchange, self._get_batch(kwargs)
        tokens = batch["input_ids"]
        check_periodic(exchange, self.axis, "context_parallel")
        mesh, index = find_axis(exchange.topology, self.axis, "context_parallel")
        rank, size = mesh.coords(exchange.rank)[index], mesh.shape[index]
        if self.traits is None:
            check_config(self.model)
            check_peft(self.model)
            check_fsdp_mesh(self.model, self.exchange, self.axis, "context_parallel")
            self.traits = probe(self.model, self.__wrapped__, tokens.device, rank)
        document_ids = self._document_ids(self._copy_to_host_and_compare(batch), self.traits)

        def shard(x: Tensor, fill: int) -> Tensor:
            return zigzag(pad(x, (0, -x.size(1) % (2 * size)), value=fill), rank, size, dim=1)

        positions = batch.get("position_ids")
        if positions is None:
            positions = torch.arange(tokens.size(1), device=tokens.device).expand_as(tokens)
        local_tokens, local_positions = shard(tokens, 0), shard(positions, 0)
        if self.extra_token:
            local_tokens = pad(local_tokens, (0, 1))
            local_positions = torch.cat([local_positions, positions.amax(1, keepdim=True)], 1)
        # Without document IDs, causality alone hides the padding that shard() appends.
        local_ids = None if document_ids is None else shard(document_ids, -1)
        inputs = {
            "input_ids": local_tokens,
            "position_ids": local_positions,
            "attention_mask": ShardedMask(partial(self._attend, local_ids), tokens.size(1)),
        }
        if kwargs.get("output_hidden_states"):
            inputs["output_hidden_states"] = True
        targets = pad(batch["labels"][:, 1:], (0, 1), value=_IGNORE_INDEX)
        return inputs, shard(targets, _IGNORE_INDEX)

    def _attend(self, document_ids: Tensor | None, *qkv: Tensor, **options: Any) -> Tensor:
        query, key, value = (x[:, :, :-1] if self.extra_token else x for x in qkv)
        options.update(is_causal=True, zigzag=True, document_ids=document_ids, axis=self.axis)
        output = ring_attention(query, key, value, self.exchange, **options)
        return pad(output, (0, 0, 0, 1)) if self.extra_token else output

    def _get_batch(self, kwargs: dict[str, Any]) -> dict[str, Tensor]:
        """Return the per-token arguments as int64 tensors of the same shape and device."""
        defaults = dict(_DEFAULTS)
        for name, value in kwargs.items():
            has_effect = value not in (None, defaults[name]) if name in defaults else is_set(value)
            if name not in _BATCH_KEYS + _OPTIONS and has_effect:
                raise self._invalid(f"the argument {name} is not supported", "remove it")
        batch = {name: kwargs[name] for name in _BATCH_KEYS if kwargs.get(name) is not None}
        if "position_ids" in batch and batch["position_ids"].is_floating_point():
            raise self._invalid("position_ids must be integers", "scale them with rope_parameters")
        shapes = {name: tuple(x.shape) for name, x in batch.items()}
        shape = shapes.get("input_ids", ())
        if shapes.get("position_ids") == (1, *shape[1:]):
            del shapes["position_ids"]
        if len(shape) != 2 or 0 in shape or set(shapes.values()) != {shape}:
            raise self._invalid(
                f"expected tensors of shape (batch_size, seq_len), got {shapes}",
                "pass the full sequence, and describe packing with position_ids, not a 4-D mask",
            )
        device = batch["input_ids"].device
        return {name: x.to(device, torch.int64).expand(shape) for name, x in batch.items()}

    def _copy_to_host_and_compare(self, batch: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return the batch on the CPU, after checking that the ranks agree on batch and weights."""
        stacked = torch.stack(list(batch.values()))
        # One concatenated copy costs only one synchronization.
        flat = torch.cat([stacked.flatten(), *self._sample_weights(stacked.device)]).cpu()
        values, weights = flat[: stacked.numel()].view(stacked.shape), flat[stacked.numel() :]
        if not is_replicated([values, weights], self.exchange, self.axis):
            check_same_sample([values], self.exchange, self.axis, "context_parallel")
            raise ExchangeMismatch(
                "context_parallel: the ranks that split a sequence have different weights"
                f" {self.exchange._communicator.here}; initialize them identically, and average the"
                " gradients over all ranks with DDP or FSDP2"
            )
        return dict(zip(batch, values, strict=True))

    def _sample_weights(self, device: torch.device) -> list[Tensor]:
        """Return the bits of a few weights. These diverge if gradients are not reduced."""
        if not torch.is_grad_enabled():
            return []
        for weight in reversed(list(self.model.parameters())):
            # Sharded parameters, which are DTensors or flat, differ between ranks by design.
            if weight.requires_grad and type(weight) is nn.Parameter and weight.dim() == 2:
                sample = weight.detach().flatten()[:: weight.numel() // 1024 + 1]
                return [sample.float().view(torch.int32).to(device, torch.int64)]
        return []

    def _document_ids(self, batch: dict[str, Tensor], traits: ModelTraits) -> Tensor | None:
        """Return the ``document_ids`` of the full sequence for ``ring_attention``.

        Whether the result is None must not depend on tensor values, because all data-parallel
        replicas have to run the same exchanges.
        """
        positions = batch.get("position_ids")
        if "attention_mask" not in batch:
            if positions is None:
                return None
            boundaries = positions.diff() != 1
            if boundaries.any() and not traits.separates_documents:
                raise self._invalid(
                    f"{type(self.model).__name__} does not separate packed documents",
                    "pass one document per row, with an attention_mask",
                )
            return pad(boundaries.cumsum(1), (1, 0))
        valid = batch["attention_mask"] != 0
        left_padded = (valid[:, 1:] & ~valid[:, :-1]).any()
        if left_padded and positions is None and traits.positions_depend_on_mask:
            raise self._invalid(
                f"{type(self.model).__name__} derives its position IDs from the attention mask",
                "pad on the right, or pass position_ids",
            )
        # Whether transformers separates such documents depends on its attention implementation.
        if positions is not None and ((positions.diff() < 0) & valid[:, 1:] & valid[:, :-1]).any():
            raise self._invalid(
                "packed position_ids together with an attention_mask are ambiguous",
                "omit attention_mask, and give padding the label -100",
            )
        # In transformers, a masked token still attends to earlier tokens. Here it does not.
        masked_after_text = ~valid & (valid.cumsum(1) > 0)
        if (masked_after_text[:, :-1] & (batch["labels"][:, 1:] != _IGNORE_INDEX)).any():
            raise self._invalid(
                "the loss includes predictions made from padding",
                "set the label of each masked token, and of the token after it, to -100",
            )
        return valid.long() - 1

    def _invalid(self, problem: str, remedy: str) -> ArgumentError:
        here = self.exchange._communicator.here
        return ArgumentError(f"context_parallel: {problem} {here}; {remedy}")
