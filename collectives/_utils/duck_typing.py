"""Recognizes objects from libraries or layers that the calling module isn't allowed to import."""

from __future__ import annotations

import inspect

_MISSING = object()


def is_instance(candidate: object, *class_names: str) -> bool:
    """Return whether an object's class, or any of its base classes, has one of the given names."""
    return any(base.__name__ in class_names for base in type(candidate).__mro__)


def has_attributes(candidate: object, *names: str) -> bool:
    """Return whether an instance has all the given attributes, without evaluating properties."""
    if isinstance(candidate, type):
        return False
    return all(inspect.getattr_static(candidate, name, _MISSING) is not _MISSING for name in names)
