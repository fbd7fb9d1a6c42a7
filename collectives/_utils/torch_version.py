"""Explains that the installed PyTorch is missing a private name that this library relies on.

The two ``torch_internals`` modules are imported under :func:`explain_missing_names`. It also
decorates their functions that only some features need, so other jobs can run without those names.
Functions that run on every step can't afford a decorator, so their names are passed to
:func:`require` at import time. So are names whose absence wouldn't raise an error on its own.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from operator import attrgetter

import torch


def missing_name_error(cause: Exception) -> ImportError:
    """Return the error to raise instead of the one from looking up a private name."""
    return ImportError(
        f"torch-collectives supports torch 2.13 to 2.16, and torch {torch.__version__} is missing a"
        f" private name that it needs ({cause}). Upgrade torch-collectives, or install a supported"
        " version of torch."
    )


@contextmanager
def explain_missing_names() -> Iterator[None]:
    """Raise :func:`missing_name_error` if a lookup fails. Don't run user code in this block."""
    try:
        yield
    except (AttributeError, ImportError) as error:
        raise missing_name_error(error) from error


def require(owner: object, names: str) -> None:
    """Check that an object has all of these attributes, e.g. ``"_C._set_conj Tensor._base"``."""
    try:
        attrgetter(*names.split())(owner)
    except AttributeError as error:
        raise missing_name_error(error) from error
