"""Limits how many test files depend on the library's private modules and names.

Don't get around the limit by re-exporting a private name from ``tests/support``.
"""

from __future__ import annotations

import ast
import importlib
from collections.abc import Iterator

import pytest

from tests.support.docs import ROOT

MAX_FILES = 70
PACKAGES = ("collectives", "adapters")
PUBLIC_MODULES = {
    "adapters",
    "adapters.fabric",
    "adapters.lightning",
    "adapters.raw_ddp",
    "collectives",
    "collectives.compat",
    "collectives.errors",
    "collectives.functional",
    "collectives.nn",
    "collectives.parallel",
    "collectives.testing",
    "collectives.topology",
}


def imported_names(source: str) -> Iterator[str]:
    """Yield the full name of everything that the code imports, including inside functions."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def is_private(name: str) -> bool:
    name = name.replace("collectives.adapters", "adapters")  # These are the same modules.
    if name.partition(".")[0] not in PACKAGES or name in PUBLIC_MODULES:
        return False
    module, _, member = name.rpartition(".")
    if module not in PUBLIC_MODULES:
        return True
    return member not in getattr(importlib.import_module(module), "__all__", ())


def imports_private_names(source: str) -> bool:
    return any(map(is_private, imported_names(source)))


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from collectives import Exchange, functional, nn", False),
        ("from collectives.adapters.raw_ddp import RawDDPAdapter", False),
        ("from torch.utils import _pytree", False),
        ("import collectives._engine", True),
        ("from collectives.nn import losses", True),
        ("from collectives.parallel.sharded import layout", True),
        ("def test(): from adapters._lightning import signals", True),
    ],
)
def test_private_imports_are_recognized(source: str, expected: bool) -> None:
    assert imports_private_names(source) == expected


def test_few_test_files_import_private_names() -> None:
    files = [
        path.relative_to(ROOT).as_posix()
        for path in sorted(ROOT.glob("tests/**/test_*.py"))
        if imports_private_names(path.read_text("utf-8"))
    ]
    assert 0 < len(files) <= MAX_FILES, (
        f"{len(files)} test files import private names. Use the public API, or move the test to a"
        " file that already tests internals (see docs/testing.md):\n" + "\n".join(files)
    )
