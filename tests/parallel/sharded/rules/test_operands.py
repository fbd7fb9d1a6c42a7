"""The helpers that normalize the arguments of rules, and the registration of the rules."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from collectives.parallel.sharded import dispatch
from collectives.parallel.sharded.rules.operands import negative_dims

X = torch.empty(2, 3, 4)


@pytest.mark.parametrize(
    ("dim", "expected"),
    [(None, [-3, -2, -1]), ((), [-3, -2, -1]), (0, [-3]), (np.int64(1), [-2]), ((2, -3), [-1, -3])],
)
def test_dims_become_negative(dim: Any, expected: list[int]) -> None:
    assert negative_dims(X, dim) == expected


@pytest.mark.parametrize("dim", [3, -4, (0, -3), 1.0, "N"])
def test_invalid_dims_are_left_for_torch_to_reject(dim: Any) -> None:
    with pytest.raises(dispatch.NoRuleError):
        negative_dims(X, dim)


def test_rules_of_one_operator_are_in_one_module() -> None:
    """Otherwise, the order in which the rules are tried would depend on the import order."""
    for operator, rules in dispatch._OPERATOR_RULES.items():
        assert len({rule.__module__ for rule in rules}) == 1, operator
