"""Maps a call's arguments to parameter names, so that a wrapper can handle any signature.

A wrapper that needs a call's arguments should get them from here instead of parsing them itself.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from ._core import pickled_class

_Parameter = inspect.Parameter


@pickled_class("parallel.parameters")
class Parameters(NamedTuple):
    """A picklable summary of a function's signature, with just the details that a wrapper needs.

    Attributes:
        positional: The names of the parameters that can be passed by position, in order.
        keywords: The names of the parameters that can be passed by keyword.
        takes_any_keyword: Whether the function has ``**kwargs``.
    """

    positional: tuple[str, ...]
    keywords: frozenset[str]
    takes_any_keyword: bool

    @staticmethod
    def of(function: Callable[..., object]) -> Parameters:
        """Summarize a function's signature."""
        try:
            parameters = inspect.signature(function).parameters
        except ValueError:  # Functions implemented in C++ may not have a signature.
            return Parameters(positional=(), keywords=frozenset(), takes_any_keyword=True)

        def names(*kinds: object) -> list[str]:
            return [name for name, parameter in parameters.items() if parameter.kind in kinds]

        return Parameters(
            positional=tuple(names(_Parameter.POSITIONAL_ONLY, _Parameter.POSITIONAL_OR_KEYWORD)),
            keywords=frozenset(names(_Parameter.POSITIONAL_OR_KEYWORD, _Parameter.KEYWORD_ONLY)),
            takes_any_keyword=bool(names(_Parameter.VAR_KEYWORD)),
        )

    def accepts(self, keyword: str) -> bool:
        """Return whether the function accepts ``keyword`` as a keyword argument."""
        return self.takes_any_keyword or keyword in self.keywords

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallArguments:
        """Map a call's arguments to names. We leave it to the function to reject invalid calls."""
        names = []
        for index in range(len(args)):
            name = f"#{index}"
            if index < len(self.positional) and self.positional[index] not in kwargs:
                name = self.positional[index]
            names.append(name)
        values = dict(zip(names, args, strict=True))
        values.update(kwargs)
        return CallArguments(values, positional_count=len(args))


class CallArguments(dict[str, Any]):
    """A call's arguments by name, with the positional arguments first.

    Positional arguments are forwarded by position and keyword arguments by keyword, so nothing gets
    lost regardless of the signature. Arguments collected by ``*args`` have no name, so they're
    keyed by position. Parameters left at their default value aren't included.

    Example:
        >>> def forward(input_ids, *args, use_cache=None): ...
        >>> arguments = Parameters.of(forward).bind(("tokens", "mask"), {})
        >>> dict(arguments)
        {'input_ids': 'tokens', '#1': 'mask'}
        >>> changed = arguments.replace({"input_ids": "shard", "use_cache": False})
        >>> changed.args, changed.kwargs
        (('shard', 'mask'), {'use_cache': False})
    """

    def __init__(self, values: dict[str, Any], *, positional_count: int) -> None:
        super().__init__(values)
        self._positional_count = positional_count

    @property
    def args(self) -> tuple[Any, ...]:
        """The arguments to pass by position."""
        values = tuple(self.values())
        return values[: self._positional_count]

    @property
    def kwargs(self) -> dict[str, Any]:
        """The arguments to pass by keyword."""
        items = list(self.items())
        return dict(items[self._positional_count :])

    def replace(self, changes: Mapping[str, Any]) -> CallArguments:
        """Return a copy with ``changes`` applied. New names are added as keyword arguments."""
        values = {**self, **changes}
        return CallArguments(values, positional_count=self._positional_count)
