"""Elementwise operations on sharded tensors match one process."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias

from tests.support.rules import (
    CHANNELS,
    FIELD,
    Placement,
    check_gathers,
    check_stays_sharded,
    every_mesh,
    every_placement,
)
from tests.support.sharded import Function, on_mesh

SHARDED: dict[str, Function] = {
    "arithmetic": lambda x: (1 - x) / (2 + x**2) + FIELD * torch.where(x > 0, -x, 1 / x),
    "activations": lambda x: F.hardswish(F.silu(F.gelu(F.prelu(x, CHANNELS)), inplace=True)),
    "global shape": lambda x: x * x.shape[2] / x.numel() + torch.arange(x.size(-1)),
    "complex": lambda x: (torch.complex(x, x.sin()) * (2 + 1j) * FIELD).conj().exp().imag,
}


@pytest.mark.parametrize("name", SHARDED)
@every_placement
def test_operations_that_stay_sharded(name: str, placement: Placement) -> None:
    check_stays_sharded(SHARDED[name], placement)


# Each function is listed with what its rule needs, if it has one.
GATHERED: dict[str, tuple[Function, str | None]] = {
    "write to a plain tensor": (
        lambda x: FIELD.clone().add_(x),
        "its main input to be the sharded one",
    ),
}


@pytest.mark.parametrize("name", GATHERED)
@every_mesh
def test_operations_that_gather(name: str, mesh: tuple[int, ...]) -> None:
    function, need = GATHERED[name]
    check_gathers(function, mesh, need)


def test_result_has_the_memory_format_of_single_process() -> None:
    def strides(split: Function) -> list[tuple[int, ...]]:
        x = split().contiguous(memory_format=torch.channels_last)
        results = [x, CHANNELS[:, None, None] * x, FIELD + x, x.contiguous()]
        return [y.stride() for y in results]

    assert on_mesh(strides, FIELD, (2,)) == [strides(lambda: FIELD)] * 2
