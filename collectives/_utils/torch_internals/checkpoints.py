"""Detects activation checkpoints, both PyTorch's and the copies that other projects have."""

from __future__ import annotations

import inspect
import sys
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from ..autograd_graph import protect

if TYPE_CHECKING:
    from types import CodeType

from . import pytree, running_node


def inside_checkpoint() -> bool:
    """Return whether the caller is running inside a non-reentrant activation checkpoint."""
    return current_checkpoint() is not None


def current_checkpoint() -> object:
    """Return an object identifying the innermost non-reentrant checkpoint, if there is one.

    The public API can install saved-tensor hooks, but it can't query them.
    """
    hooks: Any = torch._C._autograd._top_saved_tensors_default_hooks(True)  # noqa: FBT003
    if hooks is not None and getattr(hooks[0], "__module__", "") == "torch.utils.checkpoint":
        return hooks[0]
    return None


def current_reentrant_checkpoint() -> object:
    """Return the autograd node, if any, of the reentrant checkpoint that's running its forward.

    The only way to detect a reentrant checkpoint is to inspect the Python stack. Many projects have
    their own implementation, so we treat any autograd Function as a checkpoint while its
    ``forward`` is calling one of its arguments. Built-in callables have no stack frame, so we also
    accept any ``forward`` with an argument named ``run_function``, which is the name PyTorch uses.
    """
    # An autograd Function disables forward-mode AD, so if forward-mode AD is enabled, we aren't in
    # a Function. Inference mode also disables it, so we check for that case separately.
    if torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled():
        return None
    inner_code: set[CodeType] = set()
    frame: Any = sys._getframe()
    while frame := frame.f_back:
        code = frame.f_code
        # Skip modules, because reading their forward's locals would keep the activations alive.
        is_function = code.co_name == "forward" and code.co_varnames[:1] != ("self",)
        # Skip our own Functions. They aren't checkpoints, and searching ring attention's arguments
        # is slow.
        if is_function and not frame.f_globals.get("__name__", "").startswith("collectives."):
            names, varargs, _, values = inspect.getargvalues(frame)
            arguments = pytree.tree_leaves([values.get(name) for name in (*names, varargs or "")])
            calls_argument = any(_code_of(x) in inner_code for x in filter(callable, arguments))
            is_checkpoint = calls_argument or "run_function" in names
            if is_checkpoint and getattr(arguments[0], "next_functions", None):
                protect(arguments[:1])
                return arguments[0]
        inner_code.add(code)
    return None


def _code_of(function: Any) -> CodeType | None:
    """Return the code object that runs when a function, method, partial or module is called."""
    function = getattr(function, "forward", function)
    while isinstance(function, partial):
        function = function.func
    if not inspect.isroutine(function):
        function = function.__call__
    return getattr(function, "__code__", None)


def inside_reentrant_checkpoint() -> bool:
    """Return whether a reentrant checkpoint is recomputing. There's no public API for this."""
    return is_reentrant_checkpoint_node(running_node())


def is_reentrant_checkpoint_node(node: object) -> bool:
    """Return whether a node is the backward of a reentrant checkpoint.

    The node's class is private, so we compare names. This also matches other projects' copies of
    PyTorch's checkpoint Function.
    """
    return type(node).__name__ == "CheckpointFunctionBackward"
