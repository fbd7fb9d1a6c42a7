"""A second import path for the adapters, for projects that have their own ``adapters``.

``from collectives.adapters.lightning import LightningAdapter`` works in every project, and so do
``fabric``, ``raw_ddp`` and ``hf_trainer``.

Usually, the modules in this directory import the classes from the top-level package ``adapters``,
so that both paths lead to the same classes. If something hides that package, Python is told to
look for the modules in its directory instead of this one.
"""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

_IMPLEMENTATION = Path(__file__).parents[2] / "adapters"


def find_name_clash() -> str | None:
    """Return the file that hides this library's ``adapters``, or a part of it. Nothing is run."""
    spec = find_spec("adapters")
    if spec is None:
        return None
    # Directories without an __init__.py are merged, and the first one that has a module wins.
    for directory in map(Path, spec.submodule_search_locations or []):
        if directory.resolve() == _IMPLEMENTATION.resolve():
            return None
        for file in directory.glob("*.py"):
            if (_IMPLEMENTATION / file.name).exists():
                return str(file)
    return spec.origin


if find_name_clash() is not None:
    __path__ = [str(_IMPLEMENTATION)]
