"""Decorates the functions that users and autograd call, to make their errors easier to read."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, cast

from .._utils.tracebacks import hide_internal_frames
from ..errors import ExchangeError
from . import guards


def short_traceback[F: Callable[..., object]](function: F) -> F:
    """Decorate an entry point to remove our frames from any ``ExchangeError`` that it raises.

    It also explains keywords that were left over from another library, such as ``sync_grads=``.
    """

    def entry_point(*args: Any, **kwargs: Any) -> object:
        try:
            return function(*args, **kwargs)
        except ExchangeError as error:
            hide_internal_frames(error)
            raise
        except TypeError as error:
            guards.explain_keywords(error, function, kwargs)
            raise

    # Give each entry point its own code object, since Dynamo's recompile limit applies per code
    # object.
    entry_point.__code__ = entry_point.__code__.replace(co_name=function.__name__)
    return cast("F", wraps(function)(entry_point))
