"""Decorators that control how ``torch.compile`` treats a function."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, wraps
from typing import ParamSpec, TypeVar, cast

import torch

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., object])


def disable_compile(function: F) -> F:
    """Apply ``torch.compiler.disable``, preserving the signature for type checkers."""
    return cast("F", torch.compiler.disable(function))


def assume_constant_result(function: F) -> F:
    """Apply ``torch.compiler.assume_constant_result``, preserving the type signature."""
    return cast("F", torch.compiler.assume_constant_result(function))


def cached_unless_compiling(function: Callable[P, T]) -> Callable[P, T]:
    """Memoize a pure function in eager mode.

    Dynamo cannot trace through a cache, so compiled code calls the function once per graph.
    """
    cached = lru_cache(maxsize=4096, typed=True)(function)

    @wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        if torch.compiler.is_dynamo_compiling():
            return function(*args, **kwargs)
        return cached(*args, **kwargs)  # type: ignore[arg-type]  # arguments are hashable

    return wrapper
