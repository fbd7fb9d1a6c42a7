"""Tests ``gradcheck`` on a step that was written for a GPU."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn

from collectives import functional
from collectives.testing import gradcheck
from tests.support import accelerator


def build() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(), nn.Linear(6, 3)).cuda()


def contrastive_loss(model: nn.Module, x: Tensor, *, drops_gradients: bool) -> Tensor:
    """Put tensors on the GPU in each of the usual ways."""
    queries = model(x.cuda()) * torch.tensor([1, 2, 3], device="cuda")
    queries = queries + torch.randn(queries.shape, device="cuda")
    keys = functional.all_gather(queries.detach() if drops_gradients else queries)
    labels = torch.arange(len(x)).to("cuda") + dist.get_rank() * len(x)
    return nn.functional.cross_entropy(queries @ keys.T, labels)


@pytest.mark.slow
@pytest.mark.parametrize("drops_gradients", [False, True])
@accelerator.ranks(1, group=False, timeout=240)
def test_a_noisy_step_for_a_gpu_gets_a_verdict(drops_gradients: bool) -> None:
    """On the GPU itself, one process would draw other noise than the ranks."""
    batch = torch.randn(8, 4, generator=torch.Generator().manual_seed(0)).cuda()
    finding = pytest.raises(AssertionError, match="doesn't propagate gradients")
    with finding if drops_gradients else nullcontext():
        gradcheck(build, batch, partial(contrastive_loss, drops_gradients=drops_gradients))


@pytest.mark.slow
@pytest.mark.parametrize("drops_gradients", [False, True])
@accelerator.ranks(1, group=False, timeout=240)
def test_a_step_may_keep_tensors_and_a_generator_on_the_gpu(drops_gradients: bool) -> None:
    teacher = nn.Linear(4, 4).cuda()
    negatives = torch.randn(5, 3, device="cuda")
    columns = torch.tensor([2, 0, 1], device="cuda")
    total = torch.zeros(3, device="cuda")

    def loss(model: nn.Module, x: Tensor) -> Tensor:
        generator = torch.Generator("cuda").manual_seed(0)
        queries = model(teacher(x))[:, columns]
        queries += negatives[0] + torch.randn(3, generator=generator, device="cuda")
        total.add_(queries.detach().sum(0))
        keys = functional.all_gather(queries.detach() if drops_gradients else queries)
        labels = torch.arange(len(x), device="cuda") + dist.get_rank() * len(x)
        return nn.functional.cross_entropy(queries @ torch.cat([keys, negatives]).T, labels)

    batch = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
    finding = pytest.raises(AssertionError, match="doesn't propagate gradients")
    warning = pytest.warns(UserWarning, match="not a parameter of the model")  # The teacher.
    with finding if drops_gradients else warning:
        gradcheck(build, batch, loss)
