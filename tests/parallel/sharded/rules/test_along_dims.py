"""Operators that work along unsharded dimensions run on each rank's rows."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch import Tensor

from tests.support.rules import (
    FIELD,
    Placement,
    check_gathers,
    check_stays_sharded,
    every_mesh,
    every_placement,
)
from tests.support.sharded import Function, noise, on_mesh


def spectral_convolution(x: Tensor) -> Tensor:
    """Mix the channels of the lowest modes, as a Fourier neural operator does."""
    weight = torch.view_as_complex(noise(2, 3, 2, 2))
    spectrum = torch.fft.rfft(x, dim=1)
    modes = torch.einsum("ikhw,iok->okhw", spectrum[:, :2], weight)
    filtered: Tensor = torch.fft.irfft(modes, n=x.size(1), dim=1)
    return filtered


SHARDED: dict[str, Function] = {
    "last dimension": lambda x: F.glu(x.movedim(1, 3).sort()[0]) * x.movedim(1, 3).topk(2)[0],
    "chunk of a single rank": lambda x: x[:, :, :2, :2].movedim(1, 3).reshape(-1, 4).cumsum(1),
    "removed dimension": lambda x: x.movedim(1, 3).prod(3) + x.median(1).values,
    "in place": lambda x: x.clone().index_add_(1, torch.tensor([3, 0]), x[:, :2]),
    "real fft": lambda x: torch.view_as_real(torch.fft.rfft(x, dim=1, norm="ortho")),
    "complex fft": lambda x: torch.fft.ifft2(x * (1 + 2j), dim=(0, 1)).imag,
    "hermitian fft": lambda x: torch.fft.hfft(x * (1 + 2j), dim=1),
    "padded fft": lambda x: torch.fft.rfft(x, n=7, dim=1).real,
    "trimmed fft": lambda x: torch.fft.rfft(x, n=3, dim=1).real,
    "spectral convolution": spectral_convolution,
}


@pytest.mark.parametrize("name", SHARDED)
@every_placement
def test_operations_that_stay_sharded(name: str, placement: Placement) -> None:
    check_stays_sharded(SHARDED[name], placement)


def test_an_fft_has_the_strides_of_single_process() -> None:
    strides = on_mesh(lambda split: torch.fft.rfft(split(), dim=1).stride(), FIELD, (2,))
    assert strides == [torch.fft.rfft(FIELD, dim=1).stride()] * 2


# Each function is listed with what its rule needs, if it has one.
GATHERED: dict[str, tuple[Function, str | None]] = {
    "cumsum": (lambda x: x.cumsum(2), "a dim that is not sharded"),
    "fft": (lambda x: torch.fft.rfft2(x).abs(), "a dim that is not sharded"),
    "padded fft": (
        lambda x: torch.fft.rfft(x, 9, 2).abs(),
        "the sharded dimensions to be left unpadded",
    ),
}


@pytest.mark.parametrize("name", GATHERED)
@every_mesh
def test_operations_that_gather(name: str, mesh: tuple[int, ...]) -> None:
    function, need = GATHERED[name]
    check_gathers(function, mesh, need)
