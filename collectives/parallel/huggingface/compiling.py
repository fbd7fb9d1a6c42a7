"""Keeps ``torch.compile`` working in layers whose attention breaks the graph.

Two things in transformers would otherwise make such a layer run eagerly: its gradient checkpoint,
which Dynamo compiles either as one graph or not at all, and a decorator that all modules share.
"""

from __future__ import annotations

from functools import cache, partial
from typing import TYPE_CHECKING, TypeGuard, TypeVar, cast

import torch

from .._core import disable_compile, inline_or_skip
from ..torch_internals import active_compiler, call_with_compiler
from .allowlist import is_trusted

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import nn

F = TypeVar("F", bound="Callable[..., object]")

_CHECKPOINT = "_gradient_checkpointing_func"  # private transformers API


def compile_only_callees(function: F) -> F:
    """Run a function eagerly, but let ``torch.compile`` compile the functions that it calls."""
    skipped = inline_or_skip(function)  # Otherwise, Dynamo would examine every call again.
    return cast("F", torch.compiler.disable(skipped, recursive=False))


@disable_compile
def skip_deprecation_wrapper() -> None:
    """Keep Dynamo from compiling the wrapper of ``deprecate_kwarg`` by itself.

    The model, its backbone, its layers and their attention all have this one function around their
    ``forward``. After a graph break, they would share one recompile limit, and a second sequence
    length would exceed it.
    """
    inline_or_skip(_deprecation_wrapper())


@cache
def _deprecation_wrapper() -> Callable[..., object]:
    from transformers.utils.deprecation import deprecate_kwarg

    decorate = deprecate_kwarg("unused", version="0")
    wrapper: Callable[..., object] = decorate(lambda: None)
    return wrapper


def intercept_checkpoint(layer: nn.Module) -> None:
    """Wrap the checkpoint function of a layer, which the user may set or replace at any time."""
    checkpoint = vars(layer).get(_CHECKPOINT)
    if checkpoint is None or _is_intercepted(checkpoint):
        return
    # The wrapper must not hide a user's function from is_allowlisted.
    if is_trusted(checkpoint):
        vars(layer)[_CHECKPOINT] = partial(_checkpoint_and_compile, checkpoint)


def restore_checkpoint(layer: nn.Module) -> None:
    """Undo :func:`intercept_checkpoint`."""
    checkpoint = vars(layer).get(_CHECKPOINT)
    if _is_intercepted(checkpoint):
        vars(layer)[_CHECKPOINT] = checkpoint.args[0]


def _is_intercepted(checkpoint: object) -> TypeGuard[partial[object]]:
    return isinstance(checkpoint, partial) and checkpoint.func is _checkpoint_and_compile


@compile_only_callees
def _checkpoint_and_compile(
    checkpoint: Callable[..., object],
    function: Callable[..., object],
    /,
    *args: object,
    **kwargs: object,
) -> object:
    """Checkpoint a function, and compile it in both of its runs if the caller is being compiled."""
    compiler = active_compiler()
    if compiler is not None:
        function = partial(call_with_compiler, compiler, function)
    return _call_eagerly(checkpoint, function, *args, **kwargs)


@disable_compile
def _call_eagerly(function: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    return function(*args, **kwargs)
