"""Views of sharded tensors have the values and the aliasing of one process."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from tests.support.rules import (
    FIELD,
    Placement,
    check_gathers,
    check_stays_sharded,
    every_mesh,
    every_placement,
)
from tests.support.sharded import Function


def assign(x: Tensor) -> Tensor:
    y = x.clone()
    channel = y[:, 1]
    y[..., 0, :] = 0
    y[..., 2:, -1] = FIELD[..., 2:, 0]
    y[..., 1:3, :] += x[..., 5:, :]
    y[y > 1] = 0.5
    return y * channel[:, None]


SHARDED: dict[str, Function] = {
    "channel shuffle": lambda x: x.view(2, 2, 2, 7, 5).transpose(1, 2).flatten(1, 2),
    "flatten": lambda x: x.flatten(2).sin().view(2, 4, 7, 5) + x.view(-1).exp().view_as(x),
    "differences": lambda x: (x[..., 1:, :] - x[..., :-1, :])[..., 1:] * x.diff()[..., 1:, :],
    "steps": lambda x: x[..., ::2, 1::3] * x[..., 3:, :2],
    "split": lambda x: torch.mul(*x.split([3, 1, 3], 2)[::2]),
    "assignment": assign,
    "permutation": lambda x: x.permute(2, 3, 0, 1).exp().transpose(0, 2).sin(),
    "real and complex": lambda x: torch.view_as_complex(torch.view_as_real(x * 1j).exp()).real,
    "expansion": lambda x: x[:, :1].expand(3, -1, 4, -1, -1) * x,
    "in place": lambda x: (x * 2).unsqueeze_(0).transpose_(1, 4).squeeze_(0).exp(),
}


@pytest.mark.parametrize("name", SHARDED)
@every_placement
def test_operations_that_stay_sharded(name: str, placement: Placement) -> None:
    check_stays_sharded(SHARDED[name], placement)


# Each function is listed with what its rule needs, if it has one.
GATHERED: dict[str, tuple[Function, str | None]] = {
    "view": (
        lambda x: x.view(2, 4, 5, 7)[:, :, :, :5].diagonal(0, 2, 3).exp(),
        "a tensor sharded into complete rows, but an earlier view",
    ),
}


@pytest.mark.parametrize("name", GATHERED)
@every_mesh
def test_operations_that_gather(name: str, mesh: tuple[int, ...]) -> None:
    function, need = GATHERED[name]
    check_gathers(function, mesh, need)
