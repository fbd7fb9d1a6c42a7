"""Provides decorators that control how ``torch.compile`` treats a function.

None of them import Dynamo, because that takes as long as importing torch itself.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, wraps
from typing import cast

import torch

from .torch_internals import assert_in_graph, hide_from_dynamo


def disable_compile[F: Callable[..., object]](function: F) -> F:
    """Run a function and everything it calls eagerly, like ``torch.compiler.disable``."""
    return hide_from_dynamo(function, reason=None)


def runs_on_host[F: Callable[..., object]](function: F) -> F:
    """Like :func:`disable_compile`, but add a hint to the error raised with ``fullgraph=True``.

    The hint explains how to avoid the graph break, e.g. by passing ``shapes="same"``.
    """
    reason = (
        "Compiled code can't discover shapes or send Python values. Pass shapes='same' (or sizes="
        " for all_gather and gather), and send only tensors."
    )
    return hide_from_dynamo(function, reason)


# Returns whether torch.jit.trace is recording, e.g. in the legacy ONNX exporter.
is_jit_tracing: Callable[[], bool] = torch.jit.is_tracing  # type: ignore[attr-defined]


def is_tracing() -> bool:
    """Return whether ``torch.compile``, ``torch.export`` or ``torch.jit.trace`` is recording."""
    return torch.compiler.is_compiling() or is_jit_tracing()


def specialize[T](value: T) -> T:
    """Make Dynamo treat a Python number as a constant and recompile when it changes.

    Dynamo makes a number symbolic if it changes between calls or if ``dynamic=True``, but an
    exchange's peers and options must be known at compile time. Values other than numbers are
    returned unchanged.
    """
    if torch.compiler.is_dynamo_compiling() and isinstance(value, (int, float)):
        # Deferred because it imports SymPy.
        from torch.fx.experimental.symbolic_shapes import guard_scalar

        return cast("T", guard_scalar(value))
    return value


def expect_true(condition: bool) -> bool:  # noqa: FBT001
    """Return whether a condition on tensor sizes is true, deferring the check if necessary.

    Dynamo can't branch on a size that comes from tensor data, e.g. from ``counts.tolist()``. In
    that case we return ``True``, and the compiled graph raises an error at run time if the
    condition turns out to be false.
    """
    if not torch.compiler.is_dynamo_compiling():
        return condition
    # Deferred because it imports SymPy.
    from torch.fx.experimental.symbolic_shapes import guard_or_true

    if not guard_or_true(condition):
        return False
    assert_in_graph(condition)
    return True


def cached_unless_compiling[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Memoize a pure function in eager mode.

    Dynamo can't trace through a cache, so compiled code calls the function once per graph. Calls
    with a tensor argument also bypass the cache, because tensors are mutable and hashed by
    identity.
    """
    cached = lru_cache(maxsize=4096, typed=True)(function)

    @wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        if torch.compiler.is_dynamo_compiling() or torch.Tensor in map(type, args):
            return function(*args, **kwargs)
        try:
            return cached(*args, **kwargs)  # type: ignore[arg-type]
        except TypeError:
            pass  # An argument may be unhashable. Let the function itself accept or reject it.
        return function(*args, **kwargs)

    return wrapper
