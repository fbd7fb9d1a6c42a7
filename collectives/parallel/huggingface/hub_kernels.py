"""Keeps sharded tensors away from the compiled kernels that replace a model's modules.

On a GPU, transformers replaces a pretrained model's norms, activations and rotary embeddings with
kernels from the Hugging Face Hub. ``use_liger_kernel=True`` does the same with Liger's. These
kernels read a tensor's memory directly, which a sharded tensor doesn't allow, so we call the
PyTorch implementation whenever an argument is sharded. Calls on plain tensors, such as those in a
layer that runs on local tensors, still use the kernel.
"""

from __future__ import annotations

import sys
from functools import cache
from types import MethodType
from typing import Any

from torch import nn

from ..sharded.dispatch import Function
from .kernels import intercepted

# With a device_map, accelerate wraps forward and stores the original under the second name.
_FORWARD_NAMES = ("forward", "_old_forward")


def _kernel_packages() -> set[str]:
    """Return the names of the kernel packages that have been imported."""
    # The kernels package is optional, and a user's own module may have the same name.
    loaded: list[Any] = getattr(sys.modules.get("kernels"), "get_loaded_kernels", list)()
    packages = {kernel.module.__name__ for kernel in loaded}  # e.g. _activation_cuda_1a2b3c4
    if "liger_kernel" in sys.modules:
        packages.add("liger_kernel")
    return packages


def is_kernel(function: object) -> bool:
    """Return whether a function or method comes from a Hub kernel or from Liger."""
    module = getattr(function, "__globals__", {}).get("__name__", "")
    return module.partition(".")[0] in _kernel_packages()


def guard_kernels(model: nn.Module) -> None:
    """Make a model's kernels fall back to PyTorch for sharded arguments.

    This has to be repeated before every call, because transformers installs the kernels again
    whenever the model switches between ``train()`` and ``eval()``.
    """
    if not _kernel_packages():
        return
    for module in model.modules():
        attributes = vars(module)
        for name in _FORWARD_NAMES:
            forward = attributes.get(name)
            if isinstance(forward, MethodType) and is_kernel(forward):
                attributes[name] = MethodType(_guarded(forward.__func__), module)
        # The kernels package turns each function like apply_rotary_pos_emb into a class, whose
        # forward looks up the kernel. We wrap that, because an instance's forward gets pickled.
        for function in attributes.get("_kernel_funcs", {}).values():  # private kernels API
            if is_kernel(function.forward):
                cls = type(function)
                cls.forward = intercepted(cls.forward, _run_original_function)


@cache  # If all layers share a wrapper, they can also share a compiled graph.
def _guarded(kernel: Function) -> Function:
    return intercepted(kernel, _run_original_module)


def _run_original_module(
    _kernel: Function, module: nn.Module, /, *args: object, **kwargs: object
) -> object:
    return type(module).forward(module, *args, **kwargs)


def _run_original_function(
    forward: Function, function: nn.Module, /, *args: object, **kwargs: object
) -> object:
    without_kernel = type(function)()
    return forward(without_kernel, *args, **kwargs)
