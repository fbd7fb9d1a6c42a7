"""Follows the hints that depend on DDP or a Trainer, which ``test_hints.py`` can't simulate."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.data import DataLoader, SubsetRandomSampler, WeightedRandomSampler

from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, rank_local
from collectives.errors import ExchangeMismatch
from tests.support.docs import advice_for
from tests.support.rank_local_jobs import make_trainer

SAMPLES = torch.randn(9, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


# ---- skipped backward ----------------------------------------------------------------------------


class Scorer(nn.Module):
    """Applies a learned temperature after the gather."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.encoder = nn.Linear(4, 2).double()
        self.temperature = nn.Parameter(torch.tensor(2.0).double())

    def forward(self, x: Tensor, gather: Callable[[Tensor], Tensor]) -> Tensor:
        """Return one loss for each of this rank's samples."""
        features = self.encoder(x)
        losses: Tensor = (self.temperature * features @ gather(features).T).logsumexp(1)
        return losses


def gradients(model: nn.Module) -> list[Tensor | None]:
    return [parameter.grad for parameter in model.parameters()]


@pytest.mark.ranks(3, timeout=60)
def test_mean_of_the_ranks_losses_is_the_loss_you_want(rank: int) -> None:
    advice = advice_for("See docs/errors.md#skipped-backward.")
    assert "the mean of all ranks' losses, including any zeros, should be the loss you" in advice

    ring = Exchange(Ring, RawDDPAdapter())
    ddp = DistributedDataParallel(Scorer())
    losses = ddp(SAMPLES.split([5, 0, 4])[rank], ring.all_gather)
    ring.join(losses.sum() * ring.size / len(SAMPLES)).backward()

    reference = Scorer()
    reference(SAMPLES, torch.clone).mean().backward()
    assert_close(gradients(ddp), gradients(reference))


@pytest.mark.ranks(3, timeout=60)
def test_loss_that_should_not_count_is_multiplied_by_zero(rank: int) -> None:
    assert "shouldn't count, multiply it by 0" in advice_for("See docs/errors.md#skipped-backward.")

    reference = Scorer()
    reference(SAMPLES, torch.clone)[:6].mean().backward()
    ring = Exchange(Ring, RawDDPAdapter())
    ddp = DistributedDataParallel(Scorer())
    for _ in range(2):  # DDP only reports an unused parameter in the next step.
        ddp.zero_grad()
        loss = ddp(SAMPLES.chunk(3)[rank], ring.all_gather).sum() * ring.size / 6
        ring.join(0 * loss if rank == 2 else loss).backward()
        assert_close(gradients(ddp), gradients(reference))


# ---- multiple backward passes --------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=60)
@pytest.mark.parametrize(
    "fix", ["Add the losses", "rerun the forward pass between them", "to exchange.grad"]
)
def test_two_passes_through_one_gather(fix: str, rank: int) -> None:
    assert fix in advice_for("See docs/errors.md#multiple-backward-passes.")

    ring = Exchange(Ring, RawDDPAdapter())
    ddp = DistributedDataParallel(Scorer())
    x = SAMPLES.split([5, 1, 3])[rank]
    if fix == "rerun the forward pass between them":
        for function in (torch.sin, torch.square):
            ring.join(function(ddp(x, ring.all_gather)).sum() * ring.size).backward()
    else:
        losses = ddp(x, ring.all_gather)
        loss = (losses.sin().sum() + losses.square().sum()) * ring.size
        if fix == "to exchange.grad":
            loss = loss + ring.join(torch.zeros(()))
            ring.grad(loss, list(ddp.parameters()), retain_graph=True, same_loss=False)
        ring.join(loss).backward()

    reference = Scorer()
    losses = reference(SAMPLES, torch.clone)
    (losses.sin().sum() + losses.square().sum()).backward()
    assert_close(gradients(ddp), gradients(reference))


# ---- drifting parameters -------------------------------------------------------------------------


class Experts(nn.Module):
    """A shared trunk, followed by one of the given experts."""

    def __init__(self, ranks: Sequence[int]) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.trunk = nn.Linear(4, 2).double()
        self.experts = nn.Parameter(torch.tensor(ranks).double() + 1)

    def forward(self, x: Tensor) -> Tensor:
        features: Tensor = self.trunk(x).unflatten(0, (len(self.experts), -1))
        return (self.experts[:, None, None] * features).sin().square().mean()


def train_with_adaptive_rate(
    model: nn.Module, x: Tensor, loss_for_rate: Callable[[Tensor], Tensor]
) -> None:
    optimizer = torch.optim.SGD(model.parameters())
    for _ in range(3):
        optimizer.zero_grad()
        loss = model(x)
        loss.backward()
        optimizer.param_groups[0]["lr"] = 0.1 * loss_for_rate(loss.detach()).item()
        optimizer.step()


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=60)
def test_learning_rate_follows_the_mean_loss(rank: int) -> None:
    def train(loss_for_rate: Callable[[Tensor], Tensor]) -> Experts:
        model = Experts([rank])
        rank_local(model, ring, "experts", samples="split")
        ddp = DistributedDataParallel(model)
        train_with_adaptive_rate(ddp, SAMPLES.chunk(3)[rank], loss_for_rate)
        return model

    ring = Exchange(Ring, RawDDPAdapter())
    words = "own loss, set it from exchange.all_reduce(loss.detach(), 'mean')"
    with pytest.raises(ExchangeMismatch, match=re.escape(words)):
        train(lambda loss: loss)
    model = train(lambda loss: ring.all_reduce(loss, "mean"))

    reference = Experts(range(3))
    train_with_adaptive_rate(reference, SAMPLES, lambda loss: loss)
    assert_close(model.trunk.weight, reference.trunk.weight)
    assert_close(model.experts[0], reference.experts[rank])


# ---- samplers ------------------------------------------------------------------------------------


class RecordsIndices(LightningModule):
    def __init__(self, samples: Any) -> None:
        super().__init__()
        self.expert = nn.Linear(4, 1).double()
        self.ring = Exchange(Ring, LightningAdapter(self))
        self.indices: list[int] = []
        rank_local(self, self.ring, "expert", samples=samples)

    def training_step(self, batch: Tensor) -> Any:
        self.indices += batch.tolist()
        return self.expert(SAMPLES[batch]).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def indices_in_epoch(samples: str, sampler: Any, **options: Any) -> list[int]:
    torch.manual_seed(0)
    model = RecordsIndices(samples)
    dataset: Any = range(len(SAMPLES))
    make_trainer(**options).fit(model, DataLoader(dataset, batch_size=3, sampler=sampler))
    return model.indices


def weighted_sampler() -> WeightedRandomSampler:
    return WeightedRandomSampler(range(1, 10), 9, generator=torch.Generator().manual_seed(0))


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=60)
def test_duplicate_samples_point_to_the_fix() -> None:
    with pytest.raises(ExchangeMismatch, match="give each rank an equal share of the") as caught:
        indices_in_epoch("split", SubsetRandomSampler(range(9)))
    assert "indices[rank::world_size]" in advice_for(str(caught.value))


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=60)
def test_equal_shares_cover_the_dataset_once(rank: int) -> None:
    indices = indices_in_epoch("split", SubsetRandomSampler(range(9)[rank::3]))
    assert sorted(Exchange(Ring, RawDDPAdapter()).all_gather(indices)) == list(range(9))


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=60)
def test_wrapped_custom_sampler_points_to_the_fix() -> None:
    with pytest.raises(ExchangeMismatch, match="got different first batches") as caught:
        indices_in_epoch("same", weighted_sampler(), use_distributed_sampler=True)
    assert "Also pass use_distributed_sampler=False" in advice_for(str(caught.value))


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=60)
def test_unwrapped_custom_sampler_matches_a_single_process() -> None:
    indices = indices_in_epoch("same", weighted_sampler(), use_distributed_sampler=False)
    assert indices == list(weighted_sampler())
