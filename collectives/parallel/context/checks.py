"""Checks that sharding the sequence does not change the result of a language model.

Sharding is exact if everything except attention treats each token independently, given its position
ID. Instead of listing supported architectures, ``probe`` tests this on a few tokens.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from ...errors import ArgumentError
from ...utils.torch_internals import is_unobserved_parameter, module_hooks
from .attention import ShardedMask, unsupported

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

_PROBE_LENGTH = 14
# The hooks and decorators of these packages treat each token independently.
_WRAPPERS = ("accelerate.", "collectives.", "deepspeed.", "peft.", "torch.", "transformers.")
# Classes from these modules keep no statistics of activations, and draw random numbers per token.
_STOCK_MODULES = (
    "abc.",
    "bitsandbytes.",
    "builtins.",
    "kernels.",
    "liger_kernel.",
    "peft.tuners.lora.",
    "peft.tuners.tuners_utils.",
    "torch.distributed.",
    "torch.nn.modules.",
    "transformers.",
    "typing.",
)
_LAYER_TYPES = ("full_attention", "sliding_attention", "attention", "mlp", "moe")
# These options take effect only in training or on long sequences, so the probe cannot detect them.
_UNSUPPORTED_OPTIONS = (
    ("attention_chunk_size", "attention is chunked"),
    ("attn_temperature_tuning", "the attention temperature ignores position_ids"),
    ("layerdrop", "ranks would drop different layers"),
    ("output_router_logits", "the load-balancing loss depends on all tokens"),
)


class ModelTraits(NamedTuple):
    """How the unconverted model treats padded and packed batches."""

    positions_depend_on_mask: bool
    separates_documents: bool


def check_config(model: Any) -> None:
    """Refuse a model whose configuration rules out exact sharding."""
    name, config = type(model).__name__, model.config.get_text_config()
    for layer_type in getattr(config, "layer_types", None) or ():
        if layer_type not in _LAYER_TYPES:
            raise unsupported(name, f"it has {layer_type} layers")
    for option, reason in _UNSUPPORTED_OPTIONS:
        if getattr(config, option, None):
            raise unsupported(name, reason, f"disable {option} in its config if you do not need it")
    if any(isinstance(module, nn.BatchNorm1d | nn.SyncBatchNorm) for module in model.modules()):
        raise unsupported(name, "batch normalization mixes tokens")
    if getattr(config, "attn_logit_softcapping", None):
        raise unsupported(name, "ring attention does not support softcap")
    if not model._supports_sdpa:  # private transformers API
        raise unsupported(name, "it does not support scaled_dot_product_attention")


def check_peft(model: nn.Module) -> None:
    """Refuse PEFT methods that do not treat all tokens alike."""
    for name, config in getattr(model, "peft_config", {}).items():
        if config.is_prompt_learning or getattr(config, "alora_invocation_tokens", None):
            reason = "prompt learning and activated LoRA depend on the full sequence"
            raise unsupported(f"the PEFT adapter {name!r}", reason, "use plain LoRA")


def is_stock(root: nn.Module) -> bool:
    """Return whether only library code can see the activations and gradients inside a module."""
    modules = list(root.modules())
    if any(_user_hooks(modules[1:])):
        return False
    for module in modules:
        cls: type = type(module)
        if not _is_stock_class(cls):
            return False
        # Our wrappers, and those of accelerate, name the function that they call.
        forward: Any = module.forward
        while hasattr(forward, "__wrapped__") or isinstance(forward, partial):
            if not _origin(forward).startswith((*_STOCK_MODULES, *_WRAPPERS)):
                return False
            forward = getattr(forward, "__wrapped__", None) or forward.func
        if not _origin(forward).startswith(_STOCK_MODULES):
            return False
        state = [
            *module.parameters(recurse=False),
            *module.buffers(recurse=False),
            *vars(module).values(),
        ]
        trainable = [x for x in state if isinstance(x, Tensor) and x.requires_grad]
        if not all(map(is_unobserved_parameter, trainable)):
            return False
    return True


@lru_cache(maxsize=1024)
def _is_stock_class(cls: type) -> bool:
    return all(_origin(base).startswith(_STOCK_MODULES) for base in cls.__mro__)


def _origin(function: object) -> str:
    """Return the module that defines a function or class, followed by a dot."""
    function = function.func if isinstance(function, partial) else function
    # functools.wraps overwrites __module__, but not the globals.
    namespace = getattr(function, "__globals__", {})
    return f"{namespace.get('__name__') or getattr(function, '__module__', None)}."


def _user_hooks(modules: Sequence[nn.Module]) -> Iterator[tuple[dict[int, Any], int]]:
    """Yield the dictionary and key of each hook on these modules that no framework registered."""
    for hooks in module_hooks(modules):
        for key, hook in hooks.items():
            if not _origin(hook).startswith(_WRAPPERS):
                yield hooks, key


def probe(model: Any, forward: Callable[..., Any], device: torch.device, rank: int) -> ModelTraits:
    """Run the decoder on a few tokens, and raise ``ArgumentError`` if it cannot be sharded."""
    positions = torch.arange(_PROBE_LENGTH, device=device)[None]
    tokens = (7 * positions + 11) % model.config.get_text_config().vocab_size
    forward = partial(forward, use_cache=False, return_dict=True)
    with _probing(model, device):
        # A different token on each rank also exposes tensor parallelism along the same axis.
        _check_token_independence(model, forward, tokens, positions, rank % 8 + 1)

        expected = _run_without_attention(forward, tokens, positions)
        shuffled = (x.flip(1).view(2, -1) for x in (tokens, positions))
        actual = _run_without_attention(forward, *shuffled)
        dtype = min((x.dtype for x in expected), key=lambda dtype: dtype.itemsize)
        for x, y in zip(actual, expected, strict=True):
            if not _is_close(x.flip(0), y, dtype):
                raise unsupported(type(model).__name__, "it does not follow position_ids")

        def has_standard_positions(mask: Tensor) -> bool:
            default = forward(input_ids=tokens, attention_mask=mask)[0]
            explicit = forward(input_ids=tokens, attention_mask=mask, position_ids=positions)[0]
            return _is_close(explicit[0], default[0], dtype)

        if not has_standard_positions(torch.ones_like(tokens)):
            raise unsupported(type(model).__name__, "its position IDs do not start at zero")

        half = _PROBE_LENGTH // 2
        packed = forward(input_ids=tokens, position_ids=positions % half)[0]
        separate = forward(input_ids=tokens.view(2, half))[0]
        padding_mask = ((positions == 1) | (positions > 4)).long()
        return ModelTraits(
            positions_depend_on_mask=not has_standard_positions(padding_mask),
            separates_documents=_is_close(packed[0, half:], separate[1], dtype),
        )


@contextmanager
def _probing(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Switch to evaluation mode, disable gradients and the user's hooks, and then undo all that."""
    # Weight casts that autocast caches under no_grad would get no gradient in the training step.
    enabled = torch.is_autocast_enabled(device.type)
    autocast = torch.autocast(device.type, enabled=enabled, cache_enabled=False)
    with ExitStack() as stack, torch.no_grad(), autocast:
        for module in model.modules():
            # Modules such as quantization observers would otherwise remember the probe.
            stack.callback(vars(module).update, dict(vars(module)))
            for name, buffer in module.named_buffers(recurse=False):
                stack.callback(setattr, module, name, buffer)
                setattr(module, name, buffer.clone())
            module.training = False
        for hooks, key in list(_user_hooks(list(model.modules()))):
            stack.callback(hooks.__setitem__, key, hooks[key])
            hooks[key] = lambda *_: None
        yield


def _run_without_attention(
    forward: Callable[..., Any], tokens: Tensor, positions: Tensor
) -> list[Tensor]:
    """Let each token attend only to itself. Return the attention inputs and the output by token."""
    activations: list[Tensor] = []

    def attend(query: Tensor, key: Tensor, value: Tensor, **_: object) -> Tensor:
        if not query.size(2) == key.size(2) == tokens.size(1):
            raise unsupported("the attention layers", "they add or remove tokens")
        activations.extend(x.transpose(1, 2) for x in (query, key, value))
        return value.repeat_interleave(query.size(1) // value.size(1), 1)

    mask = ShardedMask(attend, tokens.shape)
    output = forward(input_ids=tokens, position_ids=positions, attention_mask=mask)[0]
    return [x.reshape(_PROBE_LENGTH, -1) for x in (*activations, output)]


def _check_token_independence(
    model: Any, forward: Callable[..., Any], tokens: Tensor, positions: Tensor, index: int
) -> None:
    """Set one token's embedding to NaN, and name the first module that spreads it to others.

    NaN needs no tolerance, so this also works in bf16 and through zero-initialized weights.
    """
    running, mixing = [type(model).__name__], []

    def inject_nan(_module: nn.Module, _args: object, output: Tensor) -> Tensor:
        return output.masked_fill(positions[..., None] == index, torch.nan)

    def enter(name: str, module: nn.Module, _args: object) -> None:
        running.append(f"{name} ({type(module).__name__})")

    def leave(_module: nn.Module, _args: object, output: object) -> None:
        name = running.pop()
        x: Any = output[0] if isinstance(output, tuple) and output else output
        per_token = isinstance(x, Tensor) and x.dim() == 3 and x.shape[:2] == tokens.shape
        if per_token and x.isnan().any(2).sum() > 1:
            mixing.append(name)

    with ExitStack() as hooks:
        hooks.enter_context(model.get_input_embeddings().register_forward_hook(inject_nan))
        for name, module in model.named_modules():
            hooks.enter_context(module.register_forward_pre_hook(partial(enter, name)))
            hooks.enter_context(module.register_forward_hook(leave))
        try:
            activations = _run_without_attention(forward, tokens, positions)
        except (ArgumentError, torch.OutOfMemoryError):
            raise
        except Exception as error:
            reason = f"it fails when called with position_ids and no mask tensor ({error!r:.200})"
            raise unsupported(running[-1], reason) from error
    if any(x.isnan().any(1).sum() > 1 for x in activations):
        raise unsupported((mixing or running)[0], "it mixes tokens outside of attention")


def _is_close(actual: Tensor, expected: Tensor, dtype: torch.dtype) -> bool:
    """Return whether the median relative error of the tokens is small for ``dtype``.

    The median ignores single tokens that a rounding error has routed to a different expert.
    """
    actual, expected = actual.float(), expected.float()
    errors = (actual - expected).norm(dim=1) / expected.norm(dim=1).clamp(min=1e-30)
    return bool(errors.median() < max(torch.finfo(dtype).eps ** 0.5, 1e-3))
