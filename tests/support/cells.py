"""Pytest marks that link tests to cells in the table in docs/reference/tested_combinations.md."""

from __future__ import annotations

import itertools
from collections.abc import Collection

import pytest

__all__ = ["RUNTIMES", "runtimes"]

RUNTIMES = ("lightning", "fabric", "raw")


def runtimes(
    *features: str, only: Collection[str] = RUNTIMES, matrix: Collection[str] = ()
) -> pytest.MarkDecorator:
    """Parametrize a test over ``runtime``, and also over ``feature`` if there's more than one.

    Args:
        *features: The rows of the table that the test covers.
        only: The frameworks to test.
        matrix: The features and frameworks that should only run in ``make matrix``.
    """
    cases, first = [], int(len(features) == 1)
    for feature, runtime in itertools.product(features, only):
        marks = [pytest.mark.cell(feature, runtime)]
        marks += [pytest.mark.matrix] * bool({feature, runtime} & set(matrix))
        cases.append(pytest.param(*(feature, runtime)[first:], marks=marks))
    return pytest.mark.parametrize(("feature", "runtime")[first:], cases)
