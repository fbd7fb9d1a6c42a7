"""Normalizes the arguments that ranks compare with each other."""

from __future__ import annotations

import dataclasses
import zlib
from collections.abc import Mapping
from enum import IntEnum
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from .compiler import specialize

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

Arguments = tuple[tuple[str, str], ...]  # The name of each option, and its value as text.


def format_arguments(**arguments: object) -> Arguments:
    """Format the options that all ranks must agree on, for the ``arguments`` of a plan.

    Example:
        >>> format_arguments(dim=np.int64(0), op="sum")
        (('dim', '0'), ('op', "'sum'"))
    """
    return tuple([(name, f"{to_builtin(value)!r}") for name, value in arguments.items()])


def format_call(function: str, arguments: Arguments) -> str:
    """Return a call as it appears in messages, such as ``shift(offset=1, axis='ring')``."""
    if not arguments:
        return function
    options = ", ".join([f"{name}={value}" for name, value in arguments])
    return f"{function}({options})"


def format_dtypes(dtypes: Iterable[torch.dtype]) -> str:
    """Return the distinct dtypes, as in ``torch.float16/torch.int64``."""
    return "/".join(sorted({str(dtype) for dtype in dtypes}))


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


def checksum(tensors: Sequence[Tensor]) -> int:
    """Return the CRC-32 of the shapes, dtypes and values of some tensors."""
    description = repr([(x.shape, x.dtype) for x in tensors])
    result = zlib.crc32(description.encode())
    for tensor in tensors:
        flat = tensor.detach().cpu().flatten()
        # Unlike contiguous(), this also normalizes the stride of a single element.
        dense = flat.clone(memory_format=torch.contiguous_format)
        result = zlib.crc32(dense.view(torch.uint8).numpy().data, result)
    return result


def leaves(value: object) -> Iterator[object]:
    """Flatten containers. Unlike a pytree, this also enters any mapping and any dataclass."""
    if isinstance(value, Mapping):
        yield from leaves(list(value.values()))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from leaves(item)
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            yield from leaves(getattr(value, field.name, None))
    else:
        yield value


def random_like(tensors: Sequence[Tensor], seed: int) -> list[Tensor]:
    """Return normal noise for each tensor. It is drawn on the CPU, so all devices get the same."""
    generator = torch.Generator().manual_seed(seed)
    results = []
    for tensor in tensors:
        values = torch.randn(tensor.shape, dtype=tensor.dtype, generator=generator, device="cpu")
        results.append(values.to(tensor.device))
    return results
