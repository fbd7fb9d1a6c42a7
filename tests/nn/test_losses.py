"""Contrastive losses equal those of one process, and open_clip's, in values and gradients."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

import pytest
import torch
import torch._dynamo  # DDP does so, in every rank anew
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812 - torch's own name for it
from torch.nn.parallel import DistributedDataParallel

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring
from collectives.errors import ArgumentError
from collectives.nn import ClipLoss, SigLipLoss
from collectives.testing import simulate

OPEN_CLIP = importlib.util.find_spec("open_clip")
Loss = type[ClipLoss] | type[SigLipLoss]


def clip(image: Tensor, text: Tensor, scale: Tensor, bias: Tensor) -> Tensor:
    logits, labels = scale * image @ text.T + bias, torch.arange(len(image))
    return (F.cross_entropy(logits, labels) + F.cross_entropy(logits.T, labels)) / 2


def siglip(image: Tensor, text: Tensor, scale: Tensor, bias: Tensor) -> Tensor:
    signs = 2 * torch.eye(len(image)) - 1
    return -F.logsigmoid(signs * (scale * image @ text.T + bias)).sum() / len(image)


def features(rows: int) -> list[Tensor]:
    """Images and texts, which are alike, the scale and the bias."""
    generator = torch.Generator().manual_seed(rows)
    image, noise = torch.randn(2, rows, 6, dtype=torch.float64, generator=generator)
    vectors = [F.normalize(x, dim=1) for x in (image, image + noise)]
    return [*vectors, torch.tensor(10.0).double(), torch.tensor(-3.0).double()]


def results(loss: Callable[..., Tensor], inputs: list[Tensor]) -> list[Tensor]:
    """The loss and its gradients."""
    inputs = [x.detach().clone().requires_grad_() for x in inputs]
    value = loss(*inputs)
    value.backward()
    return [value.detach(), *[x.grad for x in inputs if x.grad is not None]]


@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize(("ours", "whole"), [(ClipLoss, clip), (SigLipLoss, siglip)])
def test_the_mean_over_ranks_is_the_loss_of_the_whole_batch(
    ours: Loss, whole: Callable[..., Tensor], size: int
) -> None:
    image, text, *rest = features(4 * size)

    def program(adapter: Adapter) -> list[Tensor]:
        mine = slice(4 * adapter.rank, 4 * adapter.rank + 4)  # type: ignore[attr-defined]
        return results(ours(Exchange(Ring, adapter)), [image[mine], text[mine], *rest])

    value, images, texts, scale, bias = zip(*simulate(size, program), strict=True)
    means = [torch.stack(x).mean(0) for x in (value, scale, bias)]
    found = [means[0], torch.cat(images) / size, torch.cat(texts) / size, *means[1:]]
    expected = results(whole, [image, text, *rest])
    torch.testing.assert_close(found, expected, rtol=1e-12, atol=1e-12)


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize(("ours", "whole"), [(ClipLoss, clip), (SigLipLoss, siglip)])
def test_under_ddp_the_gradient_is_that_of_one_process(
    rank: int, world_size: int, ours: Loss, whole: Callable[..., Tensor]
) -> None:
    image, text, *rest = features(4 * world_size)
    torch.manual_seed(0)
    tower = nn.Linear(6, 6).double()
    whole(tower(image), tower(text), *rest).backward()
    expected = [x.grad for x in tower.parameters()]
    tower.zero_grad()
    exchange = Exchange(Ring, RawDDPAdapter())
    model = DistributedDataParallel(tower) if world_size > 1 else tower
    mine = slice(4 * rank, 4 * rank + 4)
    y = model(torch.stack([image[mine], text[mine]]))
    ours(exchange)(*y, *rest).backward()
    found = [x.grad for x in tower.parameters()]
    torch.testing.assert_close(found, expected, rtol=1e-12, atol=1e-12)


def open_clip_losses() -> Any:
    """The module ``open_clip.loss``, without the rest of the package, which needs torchvision."""
    assert OPEN_CLIP is not None
    package = ModuleType("open_clip")
    package.__path__ = list(OPEN_CLIP.submodule_search_locations or ())
    package.__spec__ = ModuleSpec("open_clip", None, is_package=True)
    vision: Any = ModuleType("torchvision.ops.misc")
    vision.FrozenBatchNorm2d = nn.BatchNorm2d
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "open_clip", package)
        patch.setitem(sys.modules, "torchvision.ops.misc", vision)
        for name in ("torchvision", "torchvision.ops"):
            patch.setitem(sys.modules, name, ModuleType(name))
        return importlib.import_module("open_clip.loss")


@pytest.mark.filterwarnings("ignore:.*is deprecated:FutureWarning")
@pytest.mark.skipif(OPEN_CLIP is None, reason="needs open_clip")
@pytest.mark.ranks(1, 2, 3)
def test_each_rank_has_what_open_clip_gives_it(rank: int, world_size: int) -> None:
    theirs, place = open_clip_losses(), {"rank": rank, "world_size": world_size}
    exchange = Exchange(Ring, RawDDPAdapter())
    image, text, *rest = features(4 * world_size)
    mine = [x[4 * rank : 4 * rank + 4].float() for x in (image, text)] + [x.float() for x in rest]
    clip = theirs.ClipLoss(local_loss=True, gather_with_grad=True, **place)
    torch.testing.assert_close(results(ClipLoss(exchange), mine), results(clip, mine))
    for how in ("gather", "reduce", "shift", "bidir"):
        siglip = theirs.SigLipLoss(dist_impl=how, **place)
        torch.testing.assert_close(results(SigLipLoss(exchange), mine), results(siglip, mine))


def test_arguments_are_open_clips_and_an_open_ring_is_refused() -> None:
    def program(adapter: Adapter) -> None:
        rows = torch.eye(3)
        for loss in (ClipLoss(Exchange(Ring, adapter)), SigLipLoss(Exchange(Ring, adapter))):
            value = loss(rows, rows, logit_scale=torch.tensor([2.0]))
            assert loss(rows, rows, 2.0, None, output_dict=True) == {"contrastive_loss": value}
        with pytest.raises(ArgumentError, match="ClipLoss: needs a periodic axis"):
            ClipLoss(Exchange(Ring(2, periodic=False), adapter))(rows, rows, 1.0)

    simulate(2, program)
