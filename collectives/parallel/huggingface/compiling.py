"""Keeps ``torch.compile`` working in layers where attention causes a graph break.

Without this module, two features of transformers would make these layers fall back to eager mode.
One is activation checkpointing, since Dynamo compiles a checkpointed function either as a single
graph or not at all. The other is the ``deprecate_kwarg`` decorator, whose wrapper is shared by many
``forward`` methods and would hit Dynamo's recompile limit.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import TypeGuard, cast

import torch
from torch import nn

from .._core import disable_compile, inline_or_skip, pickled_function
from ..torch_internals import active_compiler, call_with_compiler
from .allowlist import is_trusted

_CHECKPOINT = "_gradient_checkpointing_func"  # private transformers API


def compile_only_callees[F: Callable[..., object]](function: F) -> F:
    """Run a function eagerly, but let ``torch.compile`` compile the functions that it calls."""
    skipped = inline_or_skip(function)  # Otherwise, Dynamo would re-examine it on every call.
    return cast("F", torch.compiler.disable(skipped, recursive=False))


@disable_compile
def skip_deprecation_wrapper() -> None:
    """Stop Dynamo from compiling ``deprecate_kwarg``'s wrapper as a separate frame.

    The same wrapper function decorates ``forward`` in the model, its backbone, its layers and their
    attention modules. After a graph break, they would all count toward a single recompile limit,
    and a second sequence length would be enough to exceed it.
    """
    inline_or_skip(_deprecation_wrapper())


@cache
def _deprecation_wrapper() -> Callable[..., object]:
    from transformers.utils.deprecation import deprecate_kwarg

    decorate = deprecate_kwarg("unused", version="0")
    wrapper: Callable[..., object] = decorate(lambda: None)
    return wrapper


def intercept_checkpoint(layer: nn.Module) -> None:
    """Wrap a layer's activation checkpoint function, which the user may replace at any time."""
    checkpoint = vars(layer).get(_CHECKPOINT)
    if checkpoint is None or _is_intercepted(checkpoint):
        return
    # Don't wrap a user-defined function, since that would hide it from is_allowlisted.
    if is_trusted(checkpoint):
        vars(layer)[_CHECKPOINT] = partial(_checkpoint_and_compile, checkpoint)


def restore_checkpoint(layer: nn.Module) -> None:
    """Undo :func:`intercept_checkpoint`."""
    checkpoint = vars(layer).get(_CHECKPOINT)
    if _is_intercepted(checkpoint):
        vars(layer)[_CHECKPOINT] = checkpoint.args[0]


def _is_intercepted(checkpoint: object) -> TypeGuard[partial[object]]:
    return isinstance(checkpoint, partial) and checkpoint.func is _checkpoint_and_compile


@pickled_function("parallel.checkpoint")
@compile_only_callees
def _checkpoint_and_compile(
    checkpoint: Callable[..., object],
    function: Callable[..., object],
    /,
    *args: object,
    **kwargs: object,
) -> object:
    """Checkpoint a function. Under ``torch.compile``, compile both forward and recomputation."""
    compiler = active_compiler()
    if compiler is not None:
        function = partial(call_with_compiler, compiler, function)
    return _call_eagerly(checkpoint, function, *args, **kwargs)


@disable_compile
def _call_eagerly(function: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    return function(*args, **kwargs)
