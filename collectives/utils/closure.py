"""Detects that a variable which a function captures has been rebound since an earlier call."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from types import CellType, CodeType, FunctionType, MethodType

import torch

_UNBOUND = object()
# A loop may compute these anew in every iteration. Tensors cannot be compared without a host sync.
_COMPARED_BY_VALUE = (int, float, complex, str, torch.device, MethodType)


class CapturedVariables:
    """A snapshot of the nonlocal and global variables that a function reads and does not assign.

    It includes those of the functions that it captures from the same module. It does not look
    inside objects, so it misses changes to their attributes and items.
    """

    def __init__(self, function: object) -> None:
        self._variables: list[tuple[str, Callable[[], object], object]] = []
        root = _unwrap(function)
        if root is None:
            return
        pending, seen = [root], {root}
        while pending:
            for name, read in _variables(pending.pop()):
                value = read()
                self._variables.append((name, read, value))
                helper = _unwrap(value)
                # The variables of a library hold its caches and counters, which may change.
                if helper and helper not in seen and helper.__globals__ is root.__globals__:
                    seen.add(helper)
                    pending.append(helper)

    def find_rebound(self) -> str | None:
        """Return the name of a variable that now refers to something else, if there is one."""
        for name, read, original in self._variables:
            if original is not _UNBOUND and not _is_same(read(), original):
                return name
        return None


def _is_same(value: object, other: object) -> bool:
    if type(value) is not type(other):
        return False
    if isinstance(value, tuple) and isinstance(other, tuple):
        return len(value) == len(other) and all(map(_is_same, value, other))
    return value is other or (isinstance(value, _COMPARED_BY_VALUE) and value == other)


def _unwrap(value: object) -> FunctionType | None:
    """Return the Python function behind partials, bound methods and decorators, if there is one."""
    while isinstance(value, (partial, MethodType)):
        value = value.func if isinstance(value, partial) else value.__func__
    if isinstance(value, FunctionType):
        value = inspect.unwrap(value)
    return value if isinstance(value, FunctionType) else None


def _variables(function: FunctionType) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield the name of each captured variable, and a function that returns its current value."""
    code = function.__code__
    assigned = _operands(code, "STORE_DEREF")
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        if name not in assigned:
            yield name, partial(_read_cell, cell)
    for name in sorted(_operands(code, "LOAD_GLOBAL") - _operands(code, "STORE_GLOBAL")):
        yield name, partial(function.__globals__.get, name, _UNBOUND)


def _read_cell(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:
        return _UNBOUND


@lru_cache(maxsize=1024)
def _operands(code: CodeType, opname: str) -> frozenset[str]:
    """Return the names to which ``code`` and the functions inside it apply an instruction."""
    names = frozenset(i.argval for i in dis.get_instructions(code) if i.opname == opname)
    return names.union(*(_operands(c, opname) for c in code.co_consts if isinstance(c, CodeType)))
