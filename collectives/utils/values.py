"""Normalizes the arguments that ranks compare with each other."""

from __future__ import annotations

from enum import IntEnum

import numpy as np
from torch import Tensor

from .compiler import specialize


def format_arguments(**arguments: object) -> str:
    """Format the options that all ranks must agree on, for the ``arguments`` of a plan.

    Example:
        >>> format_arguments(dim=np.int64(0), op="sum")
        "dim=0, op='sum'"
    """
    return ", ".join([f"{name}={to_builtin(value)!r}" for name, value in arguments.items()])


def join_arguments(*parts: str) -> str:
    """Combine results of :func:`format_arguments`, some of which may be empty."""
    return ", ".join([part for part in parts if part])


def to_builtin(value: object) -> object:
    """Convert a scalar, or a tuple of scalars, to the equal value of a built-in type.

    Ranks compare their arguments as text, and equal values such as ``0``, ``np.int64(0)`` and
    ``torch.tensor(0)`` differ in their ``repr``. Values of other types are returned unchanged.
    """
    if type(value) in (int, float, bool, str):
        return specialize(value)
    if isinstance(value, str):
        return str.__str__(value)  # str() would return the name of an enum member.
    if isinstance(value, IntEnum):
        return value.value
    if isinstance(value, np.generic) or (isinstance(value, Tensor) and value.numel() == 1):
        return value.item()
    if isinstance(value, tuple):
        return tuple([to_builtin(item) for item in value])
    return value
