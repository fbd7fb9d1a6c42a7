"""Keeps the lists of size thresholds in sync with the library."""

from __future__ import annotations

from tests.support.thresholds import LOWERED, UNCHANGED


def test_every_listed_constant_exists() -> None:
    assert LOWERED
    assert UNCHANGED
    for module, name, *_ in [*LOWERED, *UNCHANGED]:
        assert hasattr(module, name), f"{module.__name__}.{name}"
