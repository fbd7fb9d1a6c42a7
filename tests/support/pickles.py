"""Lists the private names that a pickle depends on."""

from __future__ import annotations

import pickle
import pickletools
import pkgutil

from tests.support.reference import documented_objects


def private_globals(value: object) -> set[str]:
    """Return the names in a pickle that belong to this library but aren't public."""
    public = documented_objects()
    found = set()
    for opcode, argument, _ in pickletools.genops(pickle.dumps(value, protocol=2)):
        if opcode.name != "GLOBAL" or not str(argument).startswith(("collectives", "adapters")):
            continue
        module, name = str(argument).split()
        if "._" in module or pkgutil.resolve_name(f"{module}:{name}") not in public:
            found.add(f"{module}.{name}")
    return found
