"""Detects whether the user's project shadows our top-level ``adapters`` package."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path

ADAPTERS = Path(__file__).parents[3] / "adapters"


def find_name_clash() -> str | None:
    """Return the file that shadows ``adapters`` or one of its modules, without importing it."""
    origin: str | None
    # find_spec raises an error for an imported module that has no __spec__, such as AdapterHub's.
    if (module := sys.modules.get("adapters")) is not None:
        origin, directories = getattr(module, "__file__", None), getattr(module, "__path__", None)
    elif (spec := find_spec("adapters")) is not None:
        origin, directories = spec.origin, spec.submodule_search_locations
    else:
        return None
    # Python merges directories that have no __init__.py into one namespace package, and imports
    # each module from the first directory that contains it.
    for directory in map(Path, directories or []):
        if directory.resolve() == ADAPTERS.resolve():
            return None
        for file in directory.glob("*.py"):
            if (ADAPTERS / file.name).exists():
                return str(file)
    return origin
