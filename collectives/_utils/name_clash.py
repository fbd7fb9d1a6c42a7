"""Finds out whether a project hides the top-level package ``adapters``."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

ADAPTERS = Path(__file__).parents[2] / "adapters"


def find_name_clash() -> str | None:
    """Return the file that hides this library's ``adapters``, or a part of it. Nothing is run."""
    spec = find_spec("adapters")
    if spec is None:
        return None
    # Directories without an __init__.py are merged, and the first one that has a module wins.
    for directory in map(Path, spec.submodule_search_locations or []):
        if directory.resolve() == ADAPTERS.resolve():
            return None
        for file in directory.glob("*.py"):
            if (ADAPTERS / file.name).exists():
                return str(file)
    return spec.origin
