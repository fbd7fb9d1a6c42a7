"""Reads what the code around a call does with its arguments and its result.

We read the bytecode because the source isn't always available.
"""

from __future__ import annotations

import dis
from functools import lru_cache

from .call_site import CallSite

# The instructions that can come between an inlined comprehension's last append and the first use of
# its list. They end the loops and restore the variables that the comprehension shadowed.
_CLEANUP = ("JUMP_BACKWARD", "EXTENDED_ARG", "NOP", "END_FOR", "POP_ITER", "POP_TOP", "STORE_FAST")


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
