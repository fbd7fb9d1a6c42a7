"""Patches a method on a single third-party object, such as a Lightning strategy.

Unlike a closure, a patch is rebound to the new object by ``copy.deepcopy`` and ``pickle``. It
only keeps a weak reference to its object, so the object can be freed without waiting for the
garbage collector.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from ..errors import ContextError
from .pickling import pickled_class
from .torch_internals import inline_or_skip


@pickled_class("override")
class _InterceptedMethod:
    def __init__(
        self, target: object, name: str, function: Callable[..., Any], previous: Any
    ) -> None:
        self.target = weakref.ref(target)
        self.name = name
        self.function = function
        self.previous = previous  # The instance attribute that we replaced, if there was one.

    @inline_or_skip  # All patches share this code, so they would share a recompile limit.
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        target = self.target()
        if target is None:
            raise ContextError(
                f"{self.name}: this is a shallow copy of an object that has been freed. Make the"
                " copy with copy.deepcopy instead."
            )
        original = self.previous
        if original is None:
            original = partial(getattr(type(target), self.name), target)
        return self.function(target, original, *args, **kwargs)

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.target(), self.name, self.function, self.previous)


def patch_method(target: object, name: str, function: Callable[..., Any]) -> None:
    """Make ``target.name(*args)`` call ``function(target, original_method, *args)``.

    Other instances of the class aren't affected. The patch is preserved by ``copy.deepcopy`` and
    ``pickle``, and it replaces any earlier patch of the same method.

    Args:
        target: The object to modify.
        name: The name of the method to patch.
        function: The replacement. It must be importable if ``target`` will be pickled.

    Example:
        >>> layer = torch.nn.Identity()
        >>> patch_method(layer, "forward", lambda _layer, forward, x: 2 * forward(x))
        >>> layer(3)
        6
        >>> restore_method(layer, "forward")
        >>> layer(3)
        3
    """
    restore_method(target, name)
    vars(target)[name] = _InterceptedMethod(target, name, function, vars(target).get(name))


def restore_method(target: object, name: str) -> None:
    """Undo :func:`patch_method`. Does nothing if the method isn't patched."""
    attributes = vars(target)
    current = attributes.get(name)
    if not isinstance(current, _InterceptedMethod):
        return
    if current.previous is None:
        del attributes[name]
    else:
        attributes[name] = current.previous
