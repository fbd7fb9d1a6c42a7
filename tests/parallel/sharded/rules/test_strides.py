"""as_strided selects the elements that it would in one process, or raises."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from collectives.errors import CollectivesError
from tests.support.sharded import MESHES, Function, check, noise, run

FIELD = noise(2, 4, 8, 6)


def overlapping_chunks(x: Tensor) -> Tensor:
    """Do what Longformer does to its queries and keys."""
    chunks = x.unflatten(2, (2, 4))
    shape = list(chunks.shape)
    strides = list(chunks.stride())
    shape[2] = 3
    strides[2] //= 2
    return torch.as_strided(chunks, shape, strides)


def write_through_a_view(x: Tensor) -> Tensor:
    y = x.clone()
    y[:, 1:3].as_strided((2, 6), (192, 7)).mul_(3)
    return y


VIEWS: dict[str, Function] = {
    "deferred view": lambda x: overlapping_chunks(x * 2),
    "transposed deferred view": lambda x: overlapping_chunks((x * 2).transpose(0, 1)),
    "view with gaps": lambda x: overlapping_chunks((x * 2)[:, 1:3, :, 1::2]),
    "twice": lambda x: overlapping_chunks(x * 2).as_strided((5,), (7,), 3),
    "outside of a deferred view": lambda x: (
        (x * 2).detach().diagonal().as_strided([9], [1]) * x.sum()
    ),
    "another dtype": lambda x: torch.view_as_real(x * (1 + 2j)).as_strided((9, 2), (5, 1), 1),
    "write": write_through_a_view,
}


@pytest.mark.parametrize("name", VIEWS)
@pytest.mark.parametrize("shape", MESHES, ids=str)
def test_as_strided_of_a_view(name: str, shape: tuple[int, ...]) -> None:
    check(VIEWS[name], FIELD, shape)


@pytest.mark.parametrize("offset", [0, 380])
def test_memory_outside_of_a_slice_is_rejected(offset: int) -> None:
    with pytest.raises(CollectivesError, match="Call as_strided on the view's base tensor"):
        run(lambda x: (x * 2)[:, 1:3].as_strided((4,), (1,), offset), FIELD, (2,))
    check(lambda x: (x * 2).as_strided((4,), (1,), offset), FIELD, (2,))
