"""Rejects a call whose result is thrown away, as if it worked in place like PyTorch's."""

from __future__ import annotations

import operator
import os
import re
import sys
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from types import CodeType, FrameType

import torch

from .bytecode import is_discarded, names_in_call
from .call_site import CallSite
from .reporting import RankAndSize, Ranked, rank_error
from .torch_internals import assume_constant_result, traced_stack

_PACKAGE = f"{Path(__file__).parents[1]}{os.sep}"

# These patterns match a statement's names, joined by spaces. The first finds the functions that
# create a tensor. Most only count after `torch`, since a variable can be called `tensor` or `ones`.
_FACTORY = re.compile(
    r"\btorch (zeros|ones|empty|full|tensor|arange|randn?|(cuda )?\w*Tensor)(_like)?\b"
    r"|\b(new_(zeros|ones|empty|full|tensor)|clone)\b"
)
# Built-ins have no frame, so in `results.extend(map(ring.all_reduce, xs))`, the value that the
# statement discards isn't our result.
_BUILTIN_CONSUMER = re.compile(r"\bextend\b|(?<!^list )\bmap \w")


def reject_if_unused(where: Ranked, operation: str) -> None:
    """Raise if the user called ``operation`` and discards its result, unless it's a barrier."""
    location = _locate_discard(operation, torch.compiler.is_dynamo_compiling())
    if location:
        _reject(operation, location, operator.index(where.rank), operator.index(where.size))


@lru_cache(maxsize=4096)
def is_barrier(site: CallSite) -> bool:
    """Return whether a call's input is a temporary, as in ``all_reduce(torch.zeros(1))``."""
    return site.code is not None and bool(_FACTORY.search(" ".join(names_in_call(site))))


@assume_constant_result
def _locate_discard(operation: str, is_traced: bool) -> str:  # noqa: FBT001
    """Return the file and line that discard the result, or an empty string if there are none."""
    stack = traced_stack() if is_traced else _running_stack()
    entry_point = ""
    for code, offset in stack:
        if not code.co_filename.startswith(_PACKAGE):
            site = CallSite(code, offset)
            break
        entry_point = code.co_name
    else:
        return ""
    if entry_point != operation:  # The user called something else, which uses the result itself.
        return ""
    if not is_discarded(site) or is_barrier(site):
        return ""
    if _BUILTIN_CONSUMER.search(" ".join(names_in_call(site))):
        return ""
    return str(site)


def _running_stack() -> Iterator[tuple[CodeType, int]]:
    """Yield the frames from the library's entry point outward."""
    frame: FrameType | None = sys._getframe(1)
    while frame and frame.f_back and frame.f_back.f_code.co_filename.startswith(_PACKAGE):
        frame = frame.f_back
    while frame is not None:
        yield frame.f_code, frame.f_lasti
        frame = frame.f_back


@assume_constant_result  # If Dynamo traced the exception, it would rewrite the caller's bytecode.
def _reject(operation: str, location: str, rank: int, size: int) -> None:
    raise rank_error(
        RankAndSize(rank, size),
        operation,
        f"the result is unused at {location}",
        "Unlike in torch.distributed, it isn't written into the input. After all_reduce or"
        " broadcast, call x.copy_(result), under torch.no_grad() if x is a parameter. For other"
        " operations, use the return value. If you don't need the result, assign it to _.",
    )
