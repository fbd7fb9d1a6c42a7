"""Detects whether the user's project shadows our top-level ``adapters`` package."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

ADAPTERS = Path(__file__).parents[2] / "adapters"


def find_name_clash() -> str | None:
    """Return the file that shadows ``adapters`` or one of its modules, without importing it."""
    spec = find_spec("adapters")
    if spec is None:
        return None
    # Python merges directories that have no __init__.py into one namespace package, and imports
    # each module from the first directory that contains it.
    for directory in map(Path, spec.submodule_search_locations or []):
        if directory.resolve() == ADAPTERS.resolve():
            return None
        for file in directory.glob("*.py"):
            if (ADAPTERS / file.name).exists():
                return str(file)
    return spec.origin
