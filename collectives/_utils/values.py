"""Normalizes arguments so that they can be compared across ranks."""

from __future__ import annotations

import dataclasses
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import IntEnum

import numpy as np
import torch
from torch import Tensor

from .compiler import specialize

type Arguments = tuple[tuple[str, str], ...]  # (option name, formatted value) pairs.


def format_arguments(**arguments: object) -> Arguments:
    """Format the options that must match across ranks, for use as a plan's ``arguments``.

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
    """Format the distinct dtypes as a string, e.g. ``torch.float16/torch.int64``."""
    return "/".join(sorted({str(dtype) for dtype in dtypes}))


def to_builtin(value: object) -> object:
    """Convert a scalar, or a tuple of scalars, to the equivalent built-in Python value.

    Ranks compare their arguments as text, but equal values like ``0``, ``np.int64(0)`` and
    ``torch.tensor(0)`` each have a different ``repr``. Values of other types are returned
    unchanged.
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
    """Return a CRC-32 of the tensors' shapes, dtypes and values."""
    description = repr([(x.shape, x.dtype) for x in tensors])
    result = zlib.crc32(description.encode())
    for tensor in tensors:
        flat = tensor.detach().cpu().flatten()
        # Unlike contiguous(), clone() also normalizes the stride of a single-element tensor.
        dense = flat.clone(memory_format=torch.contiguous_format)
        result = zlib.crc32(dense.view(torch.uint8).numpy().data, result)
    return result


def leaves(value: object) -> Iterator[object]:
    """Flatten nested containers. Unlike pytrees, this supports any mapping or dataclass."""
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
    """Like ``randn_like`` for each tensor, but sampled on the CPU so that all devices agree."""
    generator = torch.Generator().manual_seed(seed)
    results = []
    for tensor in tensors:
        values = torch.randn(tensor.shape, dtype=tensor.dtype, generator=generator, device="cpu")
        results.append(values.to(tensor.device))
    return results
