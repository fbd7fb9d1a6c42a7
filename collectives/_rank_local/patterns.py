"""Matches tensor names against the patterns passed to ``rank_local``.

A model may list thousands of modules, so we can't try every pattern on every name. Instead, each
pattern is filed under one of its runs of components that have no wildcard. For example,
``layers.*.experts.17`` is filed under ``layers`` or ``experts.17``, and is only tried on the names
that contain that run.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from functools import lru_cache, partial
from itertools import accumulate, combinations_with_replacement

from .._utils.torch_internals import without_wrappers

type Index = dict[str, list[str]]

# A component with a wildcard, and the dots around it. A character class may itself contain dots.
_WILDCARD = re.compile(r"\.?[^.\[]*(?:\[.*\]|[*?\[])(?:\[.*\]|[^.])*\.?")


def index_patterns(patterns: Iterable[str]) -> Index:
    """File each pattern under whichever of its runs has the fewest patterns so far."""
    index: Index = defaultdict(list)
    for pattern in patterns:
        run = min(_WILDCARD.split(pattern), key=lambda run: len(index[run]))
        index[run].append(pattern)
    return index


def find_matches(index: Index, key: str) -> set[str]:
    """Return the patterns that match a key or any of its parent modules."""
    matches = set()
    for name in {key, without_wrappers(key)}:  # Submodules may get wrapped after rank_local.
        parts = name.split(".")
        for start, stop in combinations_with_replacement(range(len(parts) + 1), 2):
            for pattern in index.get(".".join(parts[start:stop]), []):
                if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*"):
                    matches.add(pattern)
    return matches


def matcher(patterns: Iterable[str]) -> Callable[[str], set[str]]:
    """Return :func:`find_matches` for these patterns, with a cache. Don't modify its results."""
    return lru_cache(maxsize=2**14)(partial(find_matches, index_patterns(patterns)))


def paths_to(name: str) -> list[str]:
    """Return ``a``, ``a.0`` and ``a.0.bias`` for the name ``a.0.bias``."""
    return list(accumulate(name.split("."), "{}.{}".format))
