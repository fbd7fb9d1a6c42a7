"""Provides decorators that control how ``torch.compile`` treats a function.

Importing Dynamo takes as long as importing torch, so none of these decorators imports Dynamo.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, wraps
from typing import ParamSpec, TypeVar, cast

import torch

from .torch_internals import assert_in_graph, hide_from_dynamo

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., object])


def disable_compile(function: F) -> F:
    """Run a function and all that it calls eagerly, like ``torch.compiler.disable``."""
    return hide_from_dynamo(function, reason=None)


def runs_on_host(function: F) -> F:
    """Like :func:`disable_compile`, but tell a user of ``fullgraph=True`` how to avoid the call."""
    reason = (
        "Shapes cannot be discovered in compiled code, and Python values cannot be sent. Pass"
        " shapes='same', or sizes= to all_gather or gather, and send only tensors."
    )
    return hide_from_dynamo(function, reason)


# Returns whether torch.jit.trace is recording, as in the older exporter for ONNX.
is_jit_tracing: Callable[[], bool] = torch.jit.is_tracing  # type: ignore[attr-defined]


def is_tracing() -> bool:
    """Return whether ``torch.compile``, ``torch.export`` or ``torch.jit.trace`` is recording."""
    return torch.compiler.is_compiling() or is_jit_tracing()


def specialize(value: T) -> T:
    """Make Dynamo treat a Python number as a constant, and recompile when it changes.

    Dynamo makes numbers symbolic if they differ between calls, or with ``dynamic=True``, but the
    peers and options of an exchange must be known at compile time. Other values pass through.
    """
    if torch.compiler.is_dynamo_compiling() and isinstance(value, (int, float)):
        from torch.fx.experimental.symbolic_shapes import guard_scalar  # It imports SymPy.

        return cast("T", guard_scalar(value))
    return value


def expect_true(condition: bool) -> bool:  # noqa: FBT001
    """Return whether a requirement on sizes is met.

    Dynamo cannot branch on a size that is read from a tensor, as by ``counts.tolist()``. Such a
    requirement counts as met, and the graph raises if it is not.
    """
    if not torch.compiler.is_dynamo_compiling():
        return condition
    from torch.fx.experimental.symbolic_shapes import guard_or_true  # It imports SymPy.

    if not guard_or_true(condition):
        return False
    assert_in_graph(condition)
    return True


def cached_unless_compiling(function: Callable[P, T]) -> Callable[P, T]:
    """Memoize a pure function in eager mode.

    Dynamo cannot trace through a cache, so compiled code calls the function once per graph.
    Tensors are hashed by identity and can change, so calls with a tensor are not cached either.
    """
    cached = lru_cache(maxsize=4096, typed=True)(function)

    @wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        if torch.compiler.is_dynamo_compiling() or torch.Tensor in map(type, args):
            return function(*args, **kwargs)
        try:
            return cached(*args, **kwargs)  # type: ignore[arg-type]
        except TypeError:
            pass  # The function itself must accept or refuse an unhashable argument.
        return function(*args, **kwargs)

    return wrapper
