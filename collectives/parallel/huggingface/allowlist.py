"""Identifies library code that's safe to run on local tensors, as it treats all tokens the same."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial

from torch import Tensor, nn

from ..overrides import Override
from ..torch_internals import is_unobserved_parameter, module_hooks
from .hub_kernels import is_kernel

# Hooks and decorators from these packages process each token independently.
_WRAPPERS = ("accelerate.", "collectives.", "deepspeed.", "torch.", "transformers.")
# Classes from these modules don't track activation statistics, and any random numbers they use are
# generated per token.
_ALLOWLISTED_MODULES = (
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
_TRUSTED = (*_ALLOWLISTED_MODULES, *_WRAPPERS)


def is_from_transformers(function: object) -> bool:
    """Return whether a function comes from transformers, rather than being a user's replacement."""
    return _origin(function).startswith("transformers.")


def is_trusted(function: object) -> bool:
    """Return whether a function comes from a library that's safe to run on local tensors."""
    return _origin(function).startswith(_TRUSTED) or is_kernel(function)


def is_allowlisted(root: nn.Module) -> bool:
    """Return whether only library code can see the activations and gradients inside a module."""
    modules = list(root.modules())
    inner_modules = modules[1:]  # The root's hooks run outside its forward, so they don't count.
    if any(user_hooks(inner_modules)):
        return False
    return all(map(_is_allowlisted_module, modules))


def _is_allowlisted_module(module: nn.Module) -> bool:
    """Like :func:`is_allowlisted`, but ignore the module's hooks and children."""
    cls: type = type(module)
    if not _is_allowlisted_class(cls):
        return False
    if "forward" in vars(module):
        has_allowlisted_forward = is_allowlisted_forward(module.forward)
    else:
        has_allowlisted_forward = _is_allowlisted_method(type(module).forward)
    if not has_allowlisted_forward:
        return False

    attributes = [
        *vars(module).values(),
        *module.parameters(recurse=False),
        *module.buffers(recurse=False),
    ]
    for attribute in attributes:
        # A callable attribute could be user code, such as a custom activation function.
        if callable(attribute) and not is_trusted(attribute):
            return False
        if not isinstance(attribute, Tensor):
            continue
        # On local tensors, this tensor's gradient would only cover this rank's tokens. That's only
        # safe for a parameter with no hooks that read the gradient before DDP or FSDP averages it.
        if attribute.requires_grad and not is_unobserved_parameter(attribute):
            return False
    return True


def is_allowlisted_forward(forward: object) -> bool:
    """Return whether a ``forward`` method and all wrappers around it are library code."""
    while (inner := _wrapped_function(forward)) is not None:
        if not is_trusted(forward):
            return False
        forward = inner
    return _origin(forward).startswith(_ALLOWLISTED_MODULES) or is_kernel(forward)


def _wrapped_function(function: object) -> object | None:
    """Return the function that a wrapper calls, or None if ``function`` is not a wrapper."""
    if isinstance(function, Override):
        return function.original
    wrapped: object | None = getattr(function, "__wrapped__", None)
    if wrapped is None and isinstance(function, partial):
        return function.func
    return wrapped


@lru_cache(maxsize=1024)
def _is_allowlisted_method(forward: Callable[..., object]) -> bool:
    """A cached version of :func:`is_allowlisted_forward` for a class's ``forward``.

    The cache is keyed by the function, so if the method is patched, we check it again.
    """
    return is_allowlisted_forward(forward)


@lru_cache(maxsize=1024)
def _is_allowlisted_class(cls: type) -> bool:
    return all(_origin(base).startswith(_ALLOWLISTED_MODULES) for base in cls.__mro__)


def _origin(function: object) -> str:
    """Return the name of the module that defines a function or class, with a trailing dot."""
    if isinstance(function, partial):
        function = function.func
    # functools.wraps overwrites __module__, but not the globals.
    namespace = getattr(function, "__globals__", {})
    module = namespace.get("__name__") or getattr(function, "__module__", None)
    return f"{module}."


def user_hooks(
    modules: Sequence[nn.Module],
) -> Iterator[tuple[dict[int, Callable[..., object]], int]]:
    """Yield (hook dict, key) for each hook on these modules that doesn't come from a framework."""
    for hooks in filter(None, module_hooks(modules)):
        for key, hook in hooks.items():
            if not _origin(hook).startswith(_WRAPPERS):
                yield hooks, key
