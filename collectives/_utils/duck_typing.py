"""Recognizes the objects of libraries and layers that a module must not import."""

from __future__ import annotations

import inspect

_MISSING = object()


def is_instance(candidate: object, *class_names: str) -> bool:
    """Return whether an object is of a class with one of these names, or of a subclass of one."""
    return any(base.__name__ in class_names for base in type(candidate).__mro__)


def has_attributes(candidate: object, *names: str) -> bool:
    """Return whether an instance has all the given attributes, without evaluating properties."""
    if isinstance(candidate, type):
        return False
    return all(inspect.getattr_static(candidate, name, _MISSING) is not _MISSING for name in names)
