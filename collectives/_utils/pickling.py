"""Gives private classes and functions permanent names for use in pickles.

Pickle normally refers to a class or function by its module and name, so moving one would break
every saved model that contains it. With these decorators, the pickle calls :func:`restore_pickled`
with the permanent name instead. ``copy`` and ``deepcopy`` take the same path.

If ``import collectives`` doesn't define the object, start its name with the subpackage that does,
e.g. ``"parallel.conversion"``.

Pickles only refer to public classes and :func:`restore_pickled`, but they also store internal
objects' attributes by name, so those names are part of the format. When you change any of the
formats in ``docs/saved_files.md``:

- Keep the code that reads the old layout, and give any new attribute a default on its class.
- Increase ``FORMAT_VERSION`` if older versions would misread a new checkpoint.
- Run ``tests/stored/write.py`` (or ``write_positions.py`` for the sampler's position) to add new
  test files, and never edit the earlier ones. If you rename a private name that one of those files
  contains, keep the old name as an alias.
"""

from __future__ import annotations

import copyreg
from collections.abc import Callable
from functools import partial, update_wrapper
from importlib import import_module
from pickle import UnpicklingError
from typing import Any, cast

import torch

from ..errors import CheckpointError

_factories: dict[str, Callable[..., object]] = {}
# The only names that load with weights_only=True. They store an adapter's arguments, and building
# them has no side effects. Most other factories patch the objects that they're given.
_SAFE_NAMES = (
    "adapters.references",
    "default_group",
    "group_adapter",
    "group_choice",
    "job",
    "lost_group",
)


def restore_pickled(name: str, /, *arguments: object) -> object:
    """Rebuild one of this library's internal objects while a pickled model is being loaded.

    You never need to call this function. Pickles refer to it instead of to private classes, so that
    they still load in later versions. With ``weights_only=True``, it only rebuilds the few objects
    that store an adapter's arguments, and raises an error for any other internal object.

    Args:
        name: The object's permanent name.
        *arguments: The values that were saved with it.

    Raises:
        CheckpointError: If the pickle comes from a newer version of this library.
    """
    subpackage, _, _ = name.rpartition(".")
    import_module(f".{subpackage}", "collectives")
    if name not in _factories:
        raise CheckpointError(
            f"this pickle contains {name!r}, so it was saved by a newer version of"
            " torch-collectives. Upgrade torch-collectives to load it."
        )
    return _factories[name](*arguments)


restore_pickled.__module__ = "collectives"  # Pickles must use the public path.


def _restore_untrusted(name: str, /, *arguments: object) -> object:
    """Replace :func:`restore_pickled` when a file is loaded with ``weights_only=True``."""
    if name not in _SAFE_NAMES:
        raise UnpicklingError(f"torch-collectives only restores {name!r} with weights_only=False")
    return _factories[name](*arguments)


torch.serialization.add_safe_globals([(_restore_untrusted, "collectives.restore_pickled")])


def pickled_class[T](name: str) -> Callable[[type[T]], type[T]]:
    """Pickle a class's instances under ``name``. This doesn't apply to its subclasses.

    If the class defines ``__reduce__``, that method must return the class and its arguments.
    """

    def register(cls: Any) -> Any:
        def reduce(instance: Any) -> tuple[Any, ...]:
            _, arguments, *state = instance.__reduce_ex__(2)
            values = [x for x in arguments if x is not cls]  # By default, cls is the first one.
            return restore_pickled, (name, *values), *state

        has_reduce = cls.__reduce__ is not object.__reduce__
        _factories[name] = cls if has_reduce else partial(cls.__new__, cls)
        copyreg.pickle(cls, reduce)
        return cls

    return register


def pickled_function[F: Callable[..., object]](name: str) -> Callable[[F], F]:
    """Pickle a function, such as a module's hook, under ``name``."""

    def register(function: F) -> F:
        wrapper = update_wrapper(_PickledFunction(function), function)
        vars(wrapper)["pickled_name"] = name
        _factories[name] = lambda: wrapper
        return cast("F", wrapper)

    return register


class _PickledFunction(partial[Any]):
    """Wraps a function, because there's no way to customize how a plain one is pickled."""

    pickled_name: str

    def __reduce__(self) -> tuple[Any, ...]:
        return restore_pickled, (self.pickled_name,)
