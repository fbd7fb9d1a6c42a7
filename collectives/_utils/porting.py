"""Catches habits from ``torch.distributed`` that would mean something else in this library."""

from __future__ import annotations

import dis
import re
import warnings
from types import CodeType
from typing import cast

import torch

from .call_site import CallSite, find_call_site

# Matches the functions that create a tensor, such as torch.zeros, x.new_empty and x.clone.
_FACTORY = re.compile(r"(new_)?(zeros|ones|empty|full|[tT]ensor|arange|randn?|clone)(_like)?")

_USE_PERMUTE = (
    "Make the same call on both ranks instead: received = permute(x, [(src, dst)]). The receiver"
    " passes its buffer as x and gets the data as the return value, while the sender gets zeros."
    " If every rank sends to a neighbor, use shift or exchange instead. A Ring wraps around unless"
    " you create it with periodic=False."
)
_REPLACEMENTS = {
    "send": _USE_PERMUTE,
    "recv": _USE_PERMUTE,
    "isend": _USE_PERMUTE,
    "irecv": _USE_PERMUTE,
    "barrier": "To wait for all ranks, call all_reduce(torch.zeros(1)).",
}

# The call sites that we've already looked at. Hashing a code object is slow, so the keys use its
# id, and the values keep it alive so that the id can't be reused.
_seen: dict[tuple[int, int], CodeType] = {}


def reject_omitted_operation(owner: str, name: str) -> None:
    """Raise an AttributeError with a hint if ``name`` is an operation that we deliberately omit."""
    if name in _REPLACEMENTS:
        raise AttributeError(f"{owner} has no {name}. {_REPLACEMENTS[name]}")


def warn_if_discarded(function: str) -> None:
    """Warn if the user's call to ``function`` is a bare statement, like ``ring.all_reduce(x)``."""
    site = _find_new_call_site()
    if site is not None and _discards_result(site, function):
        message = (
            f"{function}: the result is unused, and unlike in torch.distributed, it isn't written"
            " into the input. Use the return value on the ranks that receive data. To update x in"
            " place with the result of all_reduce or broadcast, call x.copy_(result). If you don't"
            " need the result, assign it to _."
        )
        warnings.warn_explicit(message, UserWarning, site.filename, site.line)


def warn_about_list(function: str) -> None:
    """Warn that ``function`` will split each tensor in a list, instead of sending one per rank."""
    site = _find_new_call_site()
    if site is not None:
        message = (
            f"{function}: each tensor in this list will be split across the ranks, whereas"
            " torch.distributed would send tensor i to rank i. For that, pass torch.cat(tensors)"
            " with sizes=[len(x) for x in tensors], which returns a single tensor. If you do want"
            " to split each tensor, pass a tuple."
        )
        warnings.warn_explicit(message, UserWarning, site.filename, site.line)


def _find_new_call_site() -> CallSite | None:
    """Return the user's call site, or ``None`` if we've seen it before or it's being compiled."""
    if torch.compiler.is_compiling():
        return None
    site = find_call_site()
    key = (id(site.code), site.offset)
    if site.code is None or key in _seen:
        return None
    _seen[key] = site.code
    return site


def _discards_result(site: CallSite, function: str) -> bool:
    """Return whether the statement at ``site`` calls ``function`` and throws the result away.

    We read the bytecode, since the source isn't always available. Here's ``ring.all_reduce(x)``,
    with the depth of the stack after each instruction::

        LOAD_FAST   ring         1
        LOAD_ATTR   all_reduce   2
        LOAD_FAST   x            3
        CALL                     1
        POP_TOP                  0

    If the bytecode looks any different, we return ``False``.
    """
    instructions = list(dis.get_instructions(cast("CodeType", site.code)))
    executed = [each for each in instructions if each.offset <= site.offset]
    if instructions[len(executed)].opname != "POP_TOP":
        return False

    is_called_directly = False
    num_calls = 0
    depth = 1
    for instruction in reversed(executed):
        name = str(instruction.argval)
        num_calls += instruction.opname.startswith("CALL")
        is_attribute = instruction.opname in ("LOAD_ATTR", "LOAD_METHOD")
        if num_calls > 1 and is_attribute and _FACTORY.fullmatch(name):
            return False  # A temporary input, as in the barrier all_reduce(torch.zeros(1)).
        # Deeper in the stack, the function is only an argument, as in ys.extend(map(function, xs)).
        if name == function and depth <= 2:
            is_called_directly = True
        depth -= dis.stack_effect(instruction.opcode, instruction.arg)
        if depth <= 0:  # This is the statement's first instruction.
            break
    return is_called_directly
