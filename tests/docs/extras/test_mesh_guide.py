"""The job and the recipes of the mesh guide match plain torch in one process."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import mse_loss, pad
from torch.utils.data import DataLoader, DistributedSampler

from collectives import Exchange, Mesh
from collectives.testing import simulate
from examples import stencils
from examples.tiles import DATA, MODELS, PREDICTION, make_data, make_strategy, merge
from tests.support import accelerator
from tests.support.docs import ROOT, load_function
from tests.support.lightning_runners import make_runtime

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")

PAGE = "docs/howto/mesh.md"
DIMS = {-2: "y", -1: "x"}


class Reference(nn.Module):
    """One of the models in examples/tiles.py, on the whole grid."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.conv = nn.Conv2d(1, 1, 3, padding=1)
        self.gain = nn.Parameter(torch.ones(9, 13)) if name == "learned_map" else 1
        self.is_sea = torch.tensor(np.load(DATA / "sea.npy")) if name == "masked" else 1

    def forward(self, field: Tensor) -> Tensor:
        field = field * self.gain
        for _ in range(3):
            field = field + self.conv(field).tanh()
        return field * self.is_sea

    def fit(self, batch_size: int) -> None:
        samples: Any = torch.tensor(np.load(DATA / "train.npy"))
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        for batch in DataLoader(samples, batch_size, sampler=DistributedSampler(samples, 1, 0)):
            optimizer.zero_grad()
            mse_loss(self(batch[:, 0]), batch[:, 1]).backward()
            optimizer.step()


def check_job(name: str, tiles: tuple[int, int], directory: Path, device: str = "cpu") -> None:
    """Check the validation loss, the saved prediction and the checkpoint of a model."""
    rank, size = dist.get_rank(), dist.get_world_size()
    os.chdir(directory)
    if rank == 0:
        make_data()
    dist.barrier()
    torch.backends.cudnn.allow_tf32 = False

    torch.manual_seed(0)
    model = MODELS[name](tiles)
    strategy = make_strategy(name, size)
    trainer = make_runtime(
        "Trainer", accelerator=device, strategy=strategy, max_epochs=1, use_distributed_sampler=True
    )
    trainer.fit(model)
    logged = trainer.callback_metrics["val_loss"].item()
    trainer.save_checkpoint("last.ckpt")
    with mock.patch.object(model, "write", wraps=model.write) as write:
        trainer.predict(model, return_predictions=False)
    replicas = size // math.prod(tiles)
    written = [call.args[0] for call in write.call_args_list]
    assert written == list(range(rank // math.prod(tiles), 5, replicas))
    dist.destroy_process_group()
    if rank != 0:
        return

    torch.manual_seed(0)
    reference = Reference(name)
    reference.fit(batch_size=2 * replicas)
    fields, targets = torch.tensor(np.load(DATA / "val.npy")).unbind(1)
    expected = reference(fields)
    assert logged == pytest.approx(mse_loss(expected, targets).item(), rel=1e-5)
    if name == "nodes":
        merge()
    torch.testing.assert_close(torch.tensor(np.load(PREDICTION)), expected)
    loaded = type(model).load_from_checkpoint("last.ckpt", map_location="cpu")
    torch.testing.assert_close(loaded.state_dict(), reference.state_dict())
    torch.testing.assert_close(loaded(fields), expected)


@pytest.mark.sample("ranks=4")
@pytest.mark.ranks(1, 4, 8, timeout=120)
def test_job_matches_single_process(world_size: int, tmp_path: Path) -> None:
    check_job("plain", (2, 2) if world_size > 1 else (1, 1), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nodes", "masked", "learned_map"])
@pytest.mark.ranks(4, 6, timeout=120)
def test_recipe_matches_single_process(name: str, world_size: int, tmp_path: Path) -> None:
    """Six ranks are two replicas of three tiles, which a DTensor cuts unlike ``local_slices``."""
    check_job(name, (2, 2) if world_size == 4 else (1, 3), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "rows"), [("plain", 2), ("plain", 1), ("masked", 1), ("learned_map", 1)]
)
@accelerator.lightning_ddp
@accelerator.ranks(4)
def test_job_matches_single_process_on_gpus(name: str, rows: int, tmp_path: Path) -> None:
    accelerator.require(4)  # The example only predicts on a single node.
    check_job(name, (rows, 2), tmp_path, "cuda")


def check_stencil(
    tiled: Callable[[Tensor, Exchange[Mesh]], Tensor],
    full: Callable[[Tensor], Tensor],
    batch: tuple[int, ...] = (),
) -> None:
    """Compare the values and the gradients of two stencils, on 2 x 3 uneven tiles."""
    field = torch.randn(*batch, 7, 10, dtype=torch.float64, requires_grad=True)
    expected = full(field)
    (gradient,) = torch.autograd.grad(expected.square().sum(), field)

    def program(adapter: Any) -> None:
        exchange = Exchange(Mesh((2, 3), axes=("y", "x")), adapter)
        own = exchange.local_slices(field.shape, DIMS)
        tile = field.detach()[own].requires_grad_()
        actual = tiled(tile, exchange)
        exchange.join(actual.square().sum()).backward()
        torch.testing.assert_close(actual, expected[..., own[-2], own[-1]])
        torch.testing.assert_close(tile.grad, gradient[own])

    simulate(6, program)


def test_halo_replaces_padding() -> None:
    def laplacian(u: Tensor) -> Tensor:
        return u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:] - 4 * u[1:-1, 1:-1]

    field = torch.randn(5, 10)
    expected = laplacian(pad(field, (1, 1, 1, 1)))

    def program(adapter: Any) -> None:
        exchange = Exchange(Mesh((2, 3), axes=("y", "x")), adapter)
        own = exchange.local_slices(field.shape, DIMS)
        padded = exchange.halo_exchange(field[own], DIMS, width=1)
        assert torch.equal(laplacian(padded), expected[own])

    simulate(6, program)


def test_condition_on_each_wall() -> None:
    def blur(padded: Tensor) -> Tensor:
        return padded.unfold(0, 3, 1).unfold(1, 3, 1).mean((2, 3))

    def full(u: Tensor) -> Tensor:
        u = torch.cat([torch.full_like(u[:1], 9), u, u[-1:]])
        return blur(torch.cat([-u[:, :1], u, u[:, -1:] + 0.5], dim=1))

    check_stencil(lambda u, exchange: blur(stencils.pad_with_walls(u, exchange)), full)


@pytest.mark.parametrize("ticks", [1, 3])
def test_wide_halo_lasts_for_several_ticks(ticks: int) -> None:
    def full(u: Tensor) -> Tensor:
        for _ in range(2 * ticks):
            u = pad(u, (1, 1, 1, 1))
            u = (u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:]) / 4
        return u

    check_stencil(partial(stencils.diffuse, rounds=2, ticks=ticks), full)


def test_bilinear_upsampling() -> None:
    upsample = load_function(PAGE, "upsample")
    to_channels = nn.PixelUnshuffle(2)  # The result then has the cells of the input.
    full = nn.Sequential(nn.Upsample(scale_factor=2, mode="bilinear"), to_channels)
    check_stencil(lambda x, exchange: to_channels(upsample(x, exchange)), full, batch=(1, 2))


@pytest.mark.parametrize(
    ("layer", "dims", "axis"),
    [
        (nn.InstanceNorm2d(3), (2, 3), ("y", "x")),
        (nn.GroupNorm(1, 3, affine=False), (1, 2, 3), ("y", "x")),
        (nn.BatchNorm2d(3, affine=False, track_running_stats=False), (0, 2, 3), None),
    ],
)
def test_normalization(layer: nn.Module, dims: tuple[int, ...], axis: Any) -> None:
    normalize = partial(stencils.normalize, dims=dims, axis=axis)
    check_stencil(lambda x, e: normalize(x, e).sin(), lambda x: layer(x).sin(), batch=(2, 3))


def test_pooling_needs_aligned_tiles() -> None:
    def program(adapter: Any, multiple_of: int) -> list[float]:
        exchange = Exchange(Mesh((2,), axes=("x",)), adapter)
        cells = torch.tensor([[1.0, 2, 3, 4, 5, 6]])
        own = exchange.local_slices(cells.shape, {-1: "x"}, multiple_of=multiple_of)
        return nn.functional.avg_pool1d(cells[own], 2)[0].tolist()

    assert simulate(2, program, 1) == [[1.5], [4.5]]
    assert simulate(2, program, 2) == [[1.5, 3.5], [5.5]]


def test_gathered_tiles_match_a_single_tile() -> None:
    stencils.main()


def test_fragments_come_from_the_examples() -> None:
    source = "".join(
        (ROOT / "examples" / x).read_text("utf-8") for x in ("tiles.py", "stencils.py")
    )
    page = (ROOT / PAGE).read_text("utf-8")
    fragments = re.findall(r"^```py\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert [line for line in "".join(fragments).splitlines() if line not in source] == []
