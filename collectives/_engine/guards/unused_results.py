"""Rejects a call whose result is thrown away, as if it worked in place like PyTorch's.

After a ported ``exchange.all_reduce(x)``, training would silently go on with the local ``x``. The
call itself looks correct, so we read what the caller's bytecode does with the result. The source
isn't always available, and a finalizer on the result could neither raise an error nor tell whether
the result was read.

We could delete this file if ``torch.distributed``'s usual collectives returned their results, as
its private ``_functional_collectives`` do, or if Python could mark a result as "must use".
"""

from __future__ import annotations

import dis
import operator
import os
import re
import sys
from functools import lru_cache
from pathlib import Path

import torch
import torch.utils.checkpoint

from ..._utils.call_site import CallSite
from ..._utils.reporting import RankAndSize, Ranked, rank_error
from ..._utils.torch_internals import assume_constant_result
from ..._utils.torch_internals.frames import traced_stack

_PACKAGE = f"{Path(__file__).parents[2]}{os.sep}"
_NO_CALLER = ("", CallSite(code=None, offset=0))

# These patterns match a statement's names, joined by spaces. The first finds the functions that
# create a tensor. Most only count after `torch`, since a variable can be called `tensor` or `ones`.
_FACTORY = re.compile(
    r"\btorch (zeros|ones|empty|full|tensor|arange|randn?|(cuda )?\w*Tensor)(_like)?\b"
    r"|\b(new_(zeros|ones|empty|full|tensor)|clone)\b"
)
# Built-ins have no frame, so in `results.extend(map(ring.all_reduce, xs))`, the value that the
# statement discards isn't our result.
_BUILTIN_CONSUMER = re.compile(r"\bextend\b|(?<!^list )\bmap \w")
# The instructions that can come between an inlined comprehension's last append and the first use of
# its list. They end the loops and restore the variables that the comprehension shadowed.
_CLEANUP = ("JUMP_BACKWARD", "EXTENDED_ARG", "NOP", "END_FOR", "POP_ITER", "POP_TOP", "STORE_FAST")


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
    entry_point, site = _find_traced_caller() if is_traced else _find_running_caller()
    if entry_point != operation:  # The user called something else, which uses the result itself.
        return ""
    if not is_discarded(site) or is_barrier(site):
        return ""
    if site.code and site.code.co_filename == torch.utils.checkpoint.__file__:
        return ""  # A checkpoint only reruns its function for the tensors that it saves.
    if _BUILTIN_CONSUMER.search(" ".join(names_in_call(site))):
        return ""
    return str(site)


def _find_traced_caller() -> tuple[str, CallSite]:
    """Like :func:`_find_running_caller`, for the code that Dynamo is tracing."""
    entry_point = ""
    for code, offset in traced_stack():
        if not code.co_filename.startswith(_PACKAGE):
            return entry_point, CallSite(code, offset)
        entry_point = code.co_name
    return _NO_CALLER


def _find_running_caller() -> tuple[str, CallSite]:
    """Return the name of the library function that the user called, and where they called it."""
    frame = sys._getframe(2)
    while caller := frame.f_back:
        if not caller.f_code.co_filename.startswith(_PACKAGE):
            return frame.f_code.co_name, CallSite(caller.f_code, caller.f_lasti)
        frame = caller
    return _NO_CALLER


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


# ---- bytecode ------------------------------------------------------------------------------------


@lru_cache(maxsize=4096)
def is_discarded(site: CallSite) -> bool:
    """Return whether the result of the call at ``site``, or a list of them, is thrown away."""
    before, after = _split_code(site)
    if not before[-1].opname.startswith("CALL"):
        return False
    depth = 0  # The number of stack items above the result, or above the list that contains it.
    jump_target = 0
    for instruction in after:
        name = instruction.opname
        argument = instruction.argval
        if instruction.offset < jump_target:
            continue
        if name == "JUMP_FORWARD":
            jump_target = argument
        elif name == "SWAP":
            depth = {0: argument - 1, argument - 1: 0}.get(depth, depth)
        elif name == "LIST_APPEND":
            depth = argument - 1
        elif name.startswith(_CLEANUP) and "LOAD" not in name:
            depth += dis.stack_effect(instruction.opcode, instruction.arg)
            if name == "END_FOR":  # It also pops an item that FOR_ITER pushes when the loop ends.
                depth += 1
            if depth < 0:
                return name == "POP_TOP"
        else:
            break
    return False


def names_in_call(site: CallSite) -> list[str]:
    """Return the variables and attributes in the statement at ``site``, up to the call."""
    before, _ = _split_code(site)
    first_line = site.line
    names: list[str] = []
    for instruction in reversed(before):
        is_earlier_line = CallSite(site.code, instruction.offset).line < first_line
        if is_earlier_line or instruction.opname.startswith(("STORE", "POP_TOP", "POP_ITER")):
            break
        if "CONST" not in instruction.opname and isinstance(instruction.argval, str):
            names.insert(0, instruction.argval)
    return names


def _split_code(site: CallSite) -> tuple[list[dis.Instruction], list[dis.Instruction]]:
    """Return the instructions up to and including the one at ``site``, and those after it."""
    assert site.code is not None
    instructions = list(dis.get_instructions(site.code))
    count = sum(instruction.offset <= site.offset for instruction in instructions)
    return instructions[:count], instructions[count:]
