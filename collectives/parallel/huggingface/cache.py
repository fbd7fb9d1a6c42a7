"""Recognizes the key-value and state caches that models use to continue a sequence."""

from __future__ import annotations

from collections.abc import Mapping

# Some recurrent models use custom cache types, which we can only identify by argument name.
CACHE_NAMES = ("cache", "cache_params", "past_key_values", "state")


class MissingCache:
    """A placeholder for the cache that a sharded call didn't fill.

    If we returned None instead, passing it to the next call would silently restart the sequence.
    """


def find_caches(arguments: Mapping[str, object]) -> list[object]:
    """Return any caches in a call's arguments."""
    from transformers.cache_utils import Cache

    caches = []
    for name, argument in arguments.items():
        has_name_of_cache = name in CACHE_NAMES and argument is not None
        if has_name_of_cache or isinstance(argument, Cache | MissingCache):
            caches.append(argument)
    return caches
