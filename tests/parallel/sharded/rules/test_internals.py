"""Tests that inspect or patch private modules of the sharding rules."""

from __future__ import annotations

import random
import warnings
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor

from collectives.errors import KernelWarning
from collectives.nn import _self_check as self_check
from collectives.parallel.sharded.rules import pointwise
from collectives.parallel.sharded.rules.strides import in_dense_copy
from collectives.parallel.sharded.tensor import geometry_of
from tests.support import accelerator
from tests.support.batch_norm_kernels import KERNELS, check, make_input, make_norm, make_split
from tests.support.rules import FIELD
from tests.support.sharded import on_mesh


@pytest.mark.slow
@accelerator.ranks(2)
def test_faulty_kernel_on_one_rank_is_replaced(rank: int) -> None:
    split = make_split(2)
    image = make_input(2, 4, 7, 5)
    for name in KERNELS:
        kernel = getattr(torch, name)

        def faulty(*args: Any, kernel: Any = kernel, **kwargs: Any) -> Any:
            result = kernel(*args, **kwargs)
            last = result if isinstance(result, Tensor) else result[1]
            last *= 1.1
            return result

        with (
            mock.patch.object(torch, name, faulty if rank == 0 else kernel),
            mock.patch.dict(self_check._cached_results, clear=True),
            warnings.catch_warnings(record=True) as caught,
        ):
            warnings.simplefilter("always")
            check(make_norm().double(), image, split)
        messages = [str(warning.message) for warning in caught if warning.category is KernelWarning]
        assert len(messages) == (rank == 0), name
        assert all("SyncBatchNorm kernel failed its self-check" in message for message in messages)


def test_equal_layouts_take_the_short_path() -> None:
    def residual(x: Tensor) -> Tensor:
        return torch.add(2 * x, x, alpha=3).relu_().clone().add_(x)

    with mock.patch.object(pointwise, "localize_if_tensor", side_effect=AssertionError):
        strides = on_mesh(lambda split: residual(split()).stride(), FIELD.mT, (2,))
    assert strides == [residual(FIELD.mT).stride()] * 2


def test_translated_views_have_the_same_elements() -> None:
    memory = torch.arange(1000)
    block = memory[7:127].view(4, 5, 6)
    dense_bases = [block, block.permute(2, 0, 1), block[1:3]]
    other_bases = [block[:, 1:4], block[..., ::2].mT, block[:, :1].expand(4, 3, 6), block[..., 2]]
    rng = random.Random(0)
    for base in dense_bases + other_bases:
        copy = torch.empty_like(base).copy_(base)
        translated_count = 0
        for _ in range(500):
            shape = [rng.randint(1, 3), rng.randint(1, 3)]
            strides = rng.choices([0, 1, 2, 5, 6, 7, 12, 30], k=2)
            view = memory.as_strided(shape, strides, rng.randrange(130))
            translated = in_dense_copy(geometry_of(view), geometry_of(base))
            if translated is not None:
                translated_count += 1
                assert copy.as_strided(*translated[:3]).equal(view)
            elif any(base is dense for dense in dense_bases):
                assert not torch.isin(view, base).all()
        assert translated_count > 10
