"""Keeps the earliest pickles loadable. They refer to a class in ``patching.py`` by this path."""

from .patching import _InterceptedMethod  # noqa: F401
