"""Interpolation of sharded tensors matches one process."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias

from tests.support.rules import (
    Placement,
    check_autocast,
    check_gathers,
    check_half_precision,
    check_stays_sharded,
    every_mesh,
    every_placement,
    half_dtypes,
    rank_counts,
)
from tests.support.sharded import Function

SHARDED: dict[str, Function] = {
    "nearest": lambda x: F.interpolate(x, (11, 6)),
    "bilinear": lambda x: F.interpolate(x, scale_factor=1.7, mode="bilinear"),
    "aligned corners": lambda x: F.interpolate(x, (5, 9), mode="bilinear", align_corners=True),
}


@pytest.mark.parametrize("name", SHARDED)
@every_placement
def test_operations_that_stay_sharded(name: str, placement: Placement) -> None:
    check_stays_sharded(SHARDED[name], placement)


# Each function is listed with what its rule needs, if it has one.
GATHERED: dict[str, tuple[Function, str | None]] = {
    "bicubic": (
        lambda x: F.interpolate(x, scale_factor=2, mode="bicubic"),
        "a nearest or linear mode",
    ),
    "scale on which torch's kernels disagree": (
        lambda x: F.interpolate(x, scale_factor=1.1),
        "size= instead of a scale_factor",
    ),
}


@pytest.mark.parametrize("name", GATHERED)
@every_mesh
def test_operations_that_gather(name: str, mesh: tuple[int, ...]) -> None:
    function, need = GATHERED[name]
    check_gathers(function, mesh, need)


SUMS: dict[str, Function] = {
    "interpolate": lambda x: F.interpolate(x, scale_factor=2, mode="bilinear"),
}


@pytest.mark.parametrize("name", SUMS)
@rank_counts
@half_dtypes
def test_half_precision_is_as_accurate_as_torch(dtype: torch.dtype, size: int, name: str) -> None:
    check_half_precision(SUMS[name], dtype, size)


@pytest.mark.parametrize("name", SUMS)
def test_result_follows_autocast(name: str) -> None:
    check_autocast(SUMS[name])
