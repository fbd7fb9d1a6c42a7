"""Operations without a rule gather their inputs, and match one process."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from tests.support.rules import (
    check_gathers,
    every_mesh,
)
from tests.support.sharded import Function


def scale_diagonal(x: Tensor) -> Tensor:
    y = x.clone()
    y.diagonal(0, 2, 3).mul_(3)
    return y


# Each function is listed with what its rule needs, if it has one.
GATHERED: dict[str, tuple[Function, str | None]] = {
    "no rule": (lambda x: torch.linalg.qr(x).Q, None),
    "write to a sharded tensor": (lambda x: x.clone().tril_(), None),
    "write to a deferred view": (scale_diagonal, "a tensor sharded into complete rows"),
}


@pytest.mark.parametrize("name", GATHERED)
@every_mesh
def test_operations_that_gather(name: str, mesh: tuple[int, ...]) -> None:
    function, need = GATHERED[name]
    check_gathers(function, mesh, need)
