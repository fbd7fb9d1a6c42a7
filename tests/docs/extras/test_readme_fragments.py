"""The README's fragments of a LightningModule give the results and gradients of one process."""

from __future__ import annotations

import re
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.functional import conv2d
from torch.utils.data import DataLoader

from collectives import Adapter, Exchange, Mesh, Ring, SeededDataset, global_batch_sampler
from collectives.testing import simulate
from tests.support.docs import ROOT, script
from tests.support.lightning_runners import make_runtime

README = (ROOT / "README.md").read_text(encoding="utf-8")
LOSS, HALO = re.findall(r"^```py\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


def make_namespace(**variables: object) -> dict[str, Any]:
    """Return the names of the README's first example, with its model as ``self``."""
    namespace: dict[str, Any] = {"__name__": "readme", **variables}
    exec(script("README.md", "train_lightning.py"), namespace)
    torch.manual_seed(0)
    namespace["self"] = namespace["Model"]().double()
    return namespace


def criterion(x: Tensor, labels: Tensor) -> Tensor:
    """Return a masked mean over pairs, which no rank can compute from its own rows."""
    return (x @ x.T)[labels[:, None] == labels].square().mean()


@pytest.mark.ranks(3, timeout=60)
def test_unchanged_loss_on_uneven_and_empty_batches(rank: int) -> None:
    sizes = [5, 0, 7]
    labels = torch.arange(12) % 3
    namespace = make_namespace(criterion=criterion, labels=labels.split(sizes)[rank])
    model = namespace["self"]
    samples = torch.randn(12, 8, dtype=torch.float64)
    weight = model.encoder.weight
    (expected,) = torch.autograd.grad(criterion(model.encoder(samples), labels), weight)

    def training_step(batch: Tensor) -> Any:
        namespace["x"] = model.encoder(batch)
        exec(LOSS, namespace)
        return namespace["loss"]

    model.training_step = training_step
    make_runtime("Trainer", max_steps=1).fit(model, iter([samples.split(sizes)[rank]]))
    torch.testing.assert_close(weight.grad, expected, rtol=0, atol=1e-12)


@pytest.mark.ranks(4, timeout=60)
def test_convolution_of_tiles(rank: int) -> None:
    def tile_of(full: Tensor) -> Tensor:
        return full.chunk(2, dim=-2)[rank // 2].chunk(2, dim=-1)[rank % 2]

    class Images:
        def __len__(self) -> int:
            return 8

        def __getitem__(self, _: int) -> Tensor:
            return torch.randn(7, 6, 8, dtype=torch.float64)  # Like a random augmentation.

    def load_in_single_process(adapter: Adapter) -> list[Tensor]:
        images = namespace["images"]
        sampler = global_batch_sampler(images, Exchange(Ring, adapter), batch_size=8, replicate=())
        return list(DataLoader(SeededDataset(images), batch_sampler=sampler))

    in_constructor, make_sampler, make_loader, in_step = HALO.split("\n", 3)
    imports = (DataLoader, Mesh, SeededDataset, global_batch_sampler)
    namespace = make_namespace(images=Images(), **{x.__name__: x for x in imports})
    exec(in_constructor, namespace)
    model = namespace["self"]
    kernel = torch.randn(2, 4, 3, 3, dtype=torch.float64)
    weight = model.encoder.weight
    torch.manual_seed(rank)

    ((batch,),) = simulate(1, load_in_single_process)
    output = conv2d(model.encoder(batch).movedim(-1, 1), kernel, padding=1)
    (expected,) = torch.autograd.grad(output.square().sum() / 4, weight)  # DDP averages.

    def training_step(batch: Tensor) -> Any:
        namespace.update(tile=tile_of(model.encoder(batch).movedim(-1, 1)), kernel_3x3=kernel)
        exec(in_step, namespace)
        torch.testing.assert_close(namespace["output"], tile_of(output))
        return namespace["output"].square().sum()

    def train_dataloader() -> Any:
        exec(f"{make_sampler}\n{make_loader}", namespace)
        return namespace["loader"]

    model.training_step = training_step
    model.train_dataloader = train_dataloader
    make_runtime("Trainer", max_steps=1, use_distributed_sampler=True).fit(model)
    torch.testing.assert_close(weight.grad, expected, rtol=1e-12, atol=1e-12)
