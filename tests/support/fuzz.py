"""Hypothesis strategies for bytes that another process could send."""

from __future__ import annotations

import json
from typing import Any

from hypothesis import strategies as st

# Values at which a parser, or the code that uses its result, is likely to fail.
_EDGES = st.sampled_from(
    [
        *(None, True, False, 0, 1, 2, -1, 2**31, 2**63, 2**64, -(2**63), 10**400),
        *(0.5, 1e308, float("nan"), float("inf")),
        *("", "a", "\0", "\ud800", "\udcff", "9" * 5000, "__class__", "annotations", "PeerLost"),
    ]
)
_SCALARS = _EDGES | st.integers(-3, 9) | st.text(max_size=4)
JSON_VALUES = st.recursive(
    _SCALARS,
    lambda items: st.lists(items, max_size=3) | st.dictionaries(st.text(max_size=2), items),
    max_leaves=4,
)
GARBAGE = [b"", b"x", b"\xff", b"1x", b"{", b"null", b"[]", b"9" * 30, b"9" * 5000, b"[" * 100_000]


@st.composite
def mutations(draw: st.DrawFn, node: Any, values: st.SearchStrategy[Any] = JSON_VALUES) -> Any:
    """Return a copy of a JSON document in which one part is replaced, dropped or repeated."""
    action = draw(st.sampled_from(["descend"] * 5 + ["replace", "drop", "repeat"]))
    if action == "replace" or not node or not isinstance(node, list | dict):
        return draw(values)
    copy: Any = node.copy()
    keys = list(node) if isinstance(node, dict) else range(len(node))
    key = draw(st.sampled_from(keys))
    if action == "drop":
        del copy[key]
    elif action == "repeat" and isinstance(copy, list):
        copy.append(copy[key])
    else:
        copy[key] = draw(mutations(copy[key], values))
    return copy


@st.composite
def spliced(draw: st.DrawFn, valid: bytes) -> bytes:
    """Return bytes in which a short run is replaced by another, which may be longer or shorter."""
    start = draw(st.integers(0, len(valid)))
    length = draw(st.sampled_from([0, 1, 2, 8, len(valid)]))
    return valid[:start] + draw(st.binary(max_size=8)) + valid[start + length :]


def corruptions(
    valid: bytes, values: st.SearchStrategy[Any] = JSON_VALUES
) -> st.SearchStrategy[bytes]:
    """Return what may arrive in place of valid JSON. Much of it is still close to valid."""
    mutated = mutations(json.loads(valid), values).map(lambda node: json.dumps(node).encode())
    return st.one_of(mutated, spliced(valid), st.sampled_from(GARBAGE))
