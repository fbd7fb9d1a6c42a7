"""Detects activation checkpoints, both PyTorch's and the copies that other projects have."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from . import running_node


def checkpoint_hook[F: Callable[..., object]](pack: F) -> F:
    """Mark the pack hook of one of our own checkpoints, in the way that PyTorch marks its hooks.

    A selective checkpoint raises an error under any other hook, since it may be offloading tensors.
    """
    vars(pack).update(_checkpoint_internal=True, _user_hooks=None)
    return pack


def inside_checkpoint() -> bool:
    """Return whether the caller is running inside a non-reentrant activation checkpoint."""
    return current_checkpoint() is not None


def current_checkpoint() -> object:
    """Return an object identifying the innermost non-reentrant checkpoint, if there is one.

    The public API can install saved-tensor hooks, but it can't query them.
    """
    hooks: Any = torch._C._autograd._top_saved_tensors_default_hooks(True)  # noqa: FBT003
    if hooks is None:
        return None
    pack = hooks[0]
    is_pytorch = getattr(pack, "__module__", "") == "torch.utils.checkpoint"
    return pack if is_pytorch or hasattr(pack, "_checkpoint_internal") else None


def inside_reentrant_checkpoint() -> bool:
    """Return whether a reentrant checkpoint is recomputing. There's no public API for this."""
    return is_reentrant_checkpoint_node(running_node())


def is_reentrant_checkpoint_node(node: object) -> bool:
    """Return whether a node is the backward of a reentrant checkpoint.

    The node's class is private, so we compare names. This also matches other projects' copies of
    PyTorch's checkpoint Function.
    """
    return type(node).__name__ == "CheckpointFunctionBackward"
