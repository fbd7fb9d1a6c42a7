"""Recognizes the objects of a framework that the adapters must not import."""

from __future__ import annotations

import inspect

_MISSING = object()


def has_attributes(candidate: object, *names: str) -> bool:
    """Return whether an instance has all the given attributes, without evaluating properties."""
    if isinstance(candidate, type):
        return False
    return all(inspect.getattr_static(candidate, name, _MISSING) is not _MISSING for name in names)
