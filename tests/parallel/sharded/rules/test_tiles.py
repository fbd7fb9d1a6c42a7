"""Operations that run on overlapping tiles match one process, whatever their options."""

from __future__ import annotations

import random
from functools import partial
from typing import Any

import pytest
import torch.nn.functional as F  # noqa: N812 - the conventional alias

from tests.support.rules import (
    check_gathers,
    every_mesh,
)
from tests.support.sharded import Function, check, noise

pytestmark = pytest.mark.filterwarnings("ignore:Using padding='same' with even kernel")


# Each function is listed with what its rule needs, if it has one.
GATHERED: dict[str, tuple[Function, str | None]] = {
    "fewer rows than ranks": (
        lambda x: x + F.interpolate(F.avg_pool2d(x, 5), (7, 5)),
        "an output with at least as many rows as ranks",
    ),
}


@pytest.mark.parametrize("name", GATHERED)
@every_mesh
def test_operations_that_gather(name: str, mesh: tuple[int, ...]) -> None:
    function, need = GATHERED[name]
    check_gathers(function, mesh, need)


def random_window_function(rng: random.Random, ndim: int) -> Function:
    def ints(low: int, high: int) -> list[int]:
        return [rng.randint(low, high) for _ in range(ndim)]

    def bind(name: str, **options: Any) -> Function:
        return partial(getattr(F, f"{name}{ndim}d"), **options)

    kernel, stride, flag = ints(1, 5), ints(1, 3), rng.random() < 0.5
    conv = {"weight": noise(2, 2, *kernel), "bias": noise(2), "dilation": ints(1, 2)}
    pool = {"kernel_size": kernel, "stride": stride, "ceil_mode": rng.random() < 0.5}
    pool["padding"] = [rng.randint(0, k // 2) for k in kernel]
    extra = [rng.randrange(s) for s in stride]
    sizes: list[Any] = [{"size": ints(2, 20)}, {"scale_factor": rng.choice([0.5, 1.7, 2, 3])}]
    resize = partial(F.interpolate, **rng.choice(sizes))
    pad_mode = rng.choice(["reflect", "replicate", "circular"])
    functions: list[Function] = [
        bind("conv", **conv, stride=stride, padding=ints(0, 4)),
        bind("conv", **conv, padding="same" if flag else "valid"),
        bind("conv_transpose", **conv, stride=stride, padding=ints(0, 4), output_padding=extra),
        bind("max_pool", **pool, dilation=ints(1, 2)),
        bind("avg_pool", **pool, count_include_pad=flag),
        partial(F.pad, pad=ints(-4, 6) + ints(-4, 6), value=2.0),
        partial(F.pad, pad=ints(0, 4) + ints(0, 4), mode=pad_mode),
        partial(resize, mode="nearest" if flag else "nearest-exact"),
        partial(resize, mode=("linear", "bilinear", "trilinear")[ndim - 1], align_corners=flag),
    ]
    return rng.choice(functions)


@pytest.mark.slow
@pytest.mark.parametrize("count", [80, pytest.param(1500, marks=pytest.mark.matrix)])
def test_random_window_operations(count: int) -> None:
    for seed in range(count):
        rng = random.Random(seed)
        shape = rng.choice([(2,), (3,), (5,), (2, 2), (1, 3)])
        ndim = rng.randint(len(shape), 3)
        full = noise(1, 2, *[rng.randint(9, 14) for _ in range(ndim)])
        check(random_window_function(rng, ndim), full, shape)
