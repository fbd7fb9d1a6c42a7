"""Detects activation checkpoints, both PyTorch's and the copies that other projects have."""

from __future__ import annotations

from typing import Any

import torch

from . import running_node

# The modules that define a checkpoint's hooks for saved tensors.
_CHECKPOINT_MODULES = ("torch.utils.checkpoint", "collectives._utils.tape")


def inside_checkpoint() -> bool:
    """Return whether the caller is running inside a non-reentrant activation checkpoint."""
    return current_checkpoint() is not None


def current_checkpoint() -> object:
    """Return an object identifying the innermost non-reentrant checkpoint, if there is one.

    The public API can install saved-tensor hooks, but it can't query them.
    """
    hooks: Any = torch._C._autograd._top_saved_tensors_default_hooks(True)  # noqa: FBT003
    if hooks is not None and getattr(hooks[0], "__module__", "") in _CHECKPOINT_MODULES:
        return hooks[0]
    return None


def inside_reentrant_checkpoint() -> bool:
    """Return whether a reentrant checkpoint is recomputing. There's no public API for this."""
    return is_reentrant_checkpoint_node(running_node())


def is_reentrant_checkpoint_node(node: object) -> bool:
    """Return whether a node is the backward of a reentrant checkpoint.

    The node's class is private, so we compare names. This also matches other projects' copies of
    PyTorch's checkpoint Function.
    """
    return type(node).__name__ == "CheckpointFunctionBackward"
