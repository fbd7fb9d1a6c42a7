"""Recognizes the objects of libraries and layers that a module must not import."""

from __future__ import annotations


def is_instance(candidate: object, *class_names: str) -> bool:
    """Return whether an object is of a class with one of these names, or of a subclass of one."""
    return any(base.__name__ in class_names for base in type(candidate).__mro__)
