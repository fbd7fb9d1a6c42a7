"""Bytecode differs between Python versions, so these tests try many kinds of statements."""

from __future__ import annotations

import sys
from textwrap import indent
from types import SimpleNamespace
from typing import Any

import pytest

from collectives._engine.guards.unused_results import is_discarded, names_in_call
from collectives._utils.call_site import CallSite

SCOPES = [
    "{0}",
    "{0}\npass",
    "def step():\n{1}\nstep()",
    "def step():\n{1}\n return 1\nstep()",
    "def step():\n for _ in xs:\n{2}\n  break\nstep()",
    "def step():\n try:\n{2}\n finally:\n  z = 1\nstep()",
    "class Step:\n{1}",
    # Repeating the statement lets Python specialize it, and a long prefix needs extended arguments.
    "def step():\n{1}\nfor _ in range(100):\n step()",
    "".join(f"a{i} = {i}\n" for i in range(300)) + "{0}",
]


def stacks_of_calls(source: str) -> list[list[CallSite]]:
    """Run ``source`` in every kind of scope, and return the stack of each call to ``f``."""
    stacks = []

    def f(*_: object, **__: object) -> int:
        frames = list(map(sys._getframe, (1, 2, 3)))
        stacks.append([CallSite(frame.f_code, frame.f_lasti) for frame in frames])
        return 1

    for scope in SCOPES:
        names: dict[str, Any] = {"f": f, "ring": SimpleNamespace(f=f), "x": 1, "xs": [1, 2]}
        exec(scope.format(source, indent(source, " "), indent(source, "  ")), names)
    return stacks


def fates(source: str) -> set[str]:
    return {"discarded" if is_discarded(x[0]) else "used" for x in stacks_of_calls(source)}


@pytest.mark.parametrize(
    "source",
    [
        "f(x)",
        "ring.f(x, op='sum')",
        "ring.f(*xs, **{'op': 1})",
        "ring.f(\n x,\n 1 if x else 2,\n)",
        "x and f(x)",
        "f(x) if x else None",
        "None if not x else f(x)",
        "[f(a) for a in xs]",
        "[f(a) for a in xs if a]",
        "[f(a) if a else None for a in xs]",
        "[f(a) for a, b in [(1, 2)]]",
        "[f(a) for a, b, c in [(1, 2, 3)] for d in xs if d]",
        "[[f(b) for b in xs] for a in xs]",
        "list(map(f, xs))",
    ],
)
def test_discarded(source: str) -> None:
    assert fates(source) == {"discarded"}


@pytest.mark.parametrize(
    "source",
    [
        "_ = f(x)",
        "y = f(x) if x else None",
        "y = f(x) or 1",
        "(y := f(x))",
        "y, z = f(x), f(x)",
        "str(f(x))",
        "f(x).real",
        "max(*xs, f(x))",
        "if f(x):\n pass",
        "for a in map(f, xs):\n pass",
        "_ = [f(a) for a in xs]",
        "y = [f(a) for a, b in [(1, 2)] for c in xs]",
        "y = [[f(b) for b in xs] for a in xs]",
        "y, z = [f(a) for a in xs]",
        "y, z = [f(a) for a in xs], 1",
        "str([f(a) for a in xs])",
        "[str(f(a)) for a in xs]",
        "[a for a in xs if f(a)]",
        "[a for a in [f(b) for b in xs]]",
        "[].extend(f(a) for a in xs)",
        "def g():\n return f(x)\ng()",
        "def g():\n for a in xs:\n  return f(a)\ng()",
        "def g():\n for a in xs:\n  return [f(b) for b in xs]\ng()",
        "def g():\n yield f(x)\nlist(g())",
        "def g():\n yield from map(f, xs)\nlist(g())",
    ],
)
def test_used(source: str) -> None:
    assert fates(source) == {"used"}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("ring.f(x.real, 'text', op=xs)", "x real xs"),
        ("y = str(); f(x)", "f x"),
        ("str(); f(x)", "f x"),
        ("if str(1):\n f(x)", "f x"),
        ("f(\n str(\n  x\n ),\n)", "f str x"),
        ("f(str(x if xs else 1))", "f str xs x"),
    ],
)
def test_names_in_call(source: str, expected: str) -> None:
    found = {" ".join(names_in_call(stack[0])) for stack in stacks_of_calls(source)}
    assert {names.removeprefix("ring f ") for names in found} == {expected}
