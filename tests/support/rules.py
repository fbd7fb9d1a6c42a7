"""Inputs and checks shared by the tests for sharded tensor rules."""

from __future__ import annotations

import re
from typing import NamedTuple

import pytest
import torch
from torch import Tensor

from collectives import Adapter, Exchange, Mesh
from collectives.errors import ArgumentError
from collectives.parallel import shard, to_local
from collectives.parallel.sharded.layout import Split
from collectives.parallel.sharded.local import relayout
from collectives.parallel.sharded.tensor import is_split, layout_of
from collectives.testing import simulate
from tests.support.sharded import MESHES, Function, check, gather_debug_mode, noise, run

FIELD = noise(2, 4, 7, 5)
KERNEL = noise(4, 4, 3, 3)
CHANNELS = noise(4)
LABELS = FIELD.sin().argmax(1).index_fill(1, torch.arange(3), -100)  # Some shards get no labels.


class Placement(NamedTuple):
    """A way to shard ``FIELD``, and whether functions are allowed to gather it in that case."""

    mesh: tuple[int, ...]
    zigzag: bool = False
    may_gather: bool = False
    uneven: bool = False


PLACEMENTS = {str(mesh): Placement(mesh) for mesh in MESHES}
PLACEMENTS["zigzag"] = Placement((3,), zigzag=True, may_gather=True)
PLACEMENTS["one or two rows each"] = Placement((5,), may_gather=True)
PLACEMENTS["an empty shard"] = Placement((3,), uneven=True)
QUICK_PLACEMENTS = ("(3,)", "(2, 2)")  # The others are marked as slow.

every_placement = pytest.mark.parametrize(
    "placement",
    [
        pytest.param(placement, id=name, marks=() if name in QUICK_PLACEMENTS else pytest.mark.slow)
        for name, placement in PLACEMENTS.items()
    ],
)
every_mesh = pytest.mark.parametrize("mesh", MESHES, ids=str)
half_dtypes = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
rank_counts = pytest.mark.parametrize("size", [2, 5, pytest.param(32, marks=pytest.mark.matrix)])


def with_empty_shard(x: Tensor) -> Tensor:
    """Reshard so that rank 0 has no rows and rank 2 has just one, as can happen with from_local."""
    if not is_split(x):
        return x
    layout = layout_of(x)
    ((dim, split),) = layout.splits.items()
    uneven = Split(split.group, owners=range(3), lengths=[0, split.size - 1, 1])
    return relayout(x, layout.replaced({dim: uneven}))


def check_stays_sharded(function: Function, placement: Placement) -> None:
    def place_and_call(x: Tensor) -> object:
        return function(with_empty_shard(x) if placement.uneven else x)

    with gather_debug_mode("ignore" if placement.may_gather else "error"):
        check(place_and_call, FIELD, placement.mesh, zigzag=placement.zigzag)


def check_gathers(function: Function, mesh: tuple[int, ...], need: str | None = None) -> None:
    """Check that a function gives exact results, but reports that it had to gather its input.

    If ``need`` is given, the message must list it as the requirement for staying sharded.
    """
    check(function, FIELD, mesh)
    message = r"gathers [\d,]+ bytes"
    if need is not None:
        message += rf".* To stay sharded, \S+ needs {re.escape(need)}"
    with gather_debug_mode("error"), pytest.raises(ArgumentError, match=message):
        run(function, FIELD, mesh)


def check_half_precision(function: Function, dtype: torch.dtype, size: int) -> None:
    """Check that the output and gradient on ``size`` ranks are as accurate as plain PyTorch's."""
    x = (noise(4, 4, 5 * size, 6) + 3).to(dtype)
    sharded = run(function, x, (size,))
    one_process = run(function, x, (1,))
    in_float64 = run(function, x.double(), (1,))
    for actual, baseline, exact in zip(sharded, one_process, in_float64, strict=True):
        assert actual.dtype == dtype
        assert (actual - exact).norm() <= 1.5 * (baseline - exact).norm()


def check_autocast(function: Function) -> None:
    function = torch.autocast("cpu")(function)
    x = FIELD.bfloat16()
    output, _ = run(function, x, (2,))
    assert output.dtype == function(x).dtype


def check_saves_only_the_input(function: Function) -> None:
    """Check that only the input itself is saved for backward, and no copy (e.g. with halos)."""

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Mesh((2, 2)), adapter)
        x = shard(noise(2, 4, 32, 32).requires_grad_(), exchange, {2: 0, 3: 1})
        saved = set()

        def pack(tensor: Tensor) -> Tensor:
            if tensor.numel() > 1000:
                saved.add(to_local(tensor.detach()).untyped_storage().data_ptr())
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            function(x)
        assert saved == {to_local(x.detach()).data_ptr()}

    simulate(4, program)
