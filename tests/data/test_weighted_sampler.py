"""``global_batch_sampler`` gets a ``WeightedRandomSampler``'s order from a single draw."""

import copy
import itertools
from unittest.mock import Mock

import pytest
import torch
from lightning.fabric import Fabric
from torch.utils.data import DataLoader, WeightedRandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, global_batch_sampler
from tests.support.resume_job import Job, Retriever, SaveEverywhere, collate, make_trainer

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

WEIGHTS = [1 + i * 7 % 5 for i in range(23)]


class Iterated(WeightedRandomSampler):
    """Has its own ``__iter__``, so it's run like any other sampler."""

    def __iter__(self):
        return super().__iter__()


def make_sampler(order, exchange=None):
    exchange = exchange or Exchange(Ring, RawDDPAdapter(alone=True))
    return global_batch_sampler(order, exchange, batch_size=4, replicate=(), seed=3)


def run_epoch(sampler, epoch):
    """Return an epoch's indices, and the checksum that a checkpoint would store."""
    sampler.set_epoch(epoch)
    checksum = iter(sampler).state_dict()["global_batch_sampler"]["checksum"]
    return list(itertools.chain(*sampler)), checksum


@pytest.fixture
def multinomial(monkeypatch):
    spy = Mock(wraps=torch.multinomial)
    monkeypatch.setattr(torch, "multinomial", spy)
    return spy


@pytest.mark.parametrize(
    ("replacement", "indices", "checksum"),
    [
        (True, [8, 9, 6, 9, 16, 18, 17, 22, 8, 9], 3489066342),
        (False, [13, 2, 18, 12, 11, 9, 1, 20, 8, 17], 2349028042),
    ],
)
def test_order_and_checksum_never_change(replacement, indices, checksum):
    """Commit d4a8c97d, which iterated over the sampler, gave these values."""
    sampler = make_sampler(WeightedRandomSampler(WEIGHTS, 10, replacement))
    assert run_epoch(sampler, 2) == (indices, checksum)


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda order: order.weights[:12].zero_(), id="in place"),
        pytest.param(lambda order: order.weights.numpy()[:12].fill(0), id="through NumPy"),
        pytest.param(lambda order: vars(order).update(weights=order.weights[::2]), id="strided"),
        pytest.param(
            lambda order: vars(order).update(weights=order.weights.sqrt().float()), id="dtype"
        ),
        pytest.param(lambda order: vars(order).update(num_samples=7), id="num_samples"),
        pytest.param(lambda order: vars(order).update(replacement=False), id="replacement"),
    ],
)
def test_changed_sampler_draws_again(change):
    results = []
    for kind in (WeightedRandomSampler, Iterated):
        order = kind(WEIGHTS, 10)
        sampler = make_sampler(order)
        before, _ = run_epoch(sampler, 0)
        change(order)
        after = list(itertools.chain(*sampler))
        assert after != before
        results.append((before, after, run_epoch(sampler, 1)))
    assert results[0] == results[1]


def test_subclass_keeps_its_own_iteration():
    class Shifted(WeightedRandomSampler):
        def __iter__(self):
            return (index + 100 for index in super().__iter__())

    assert list(make_sampler(Shifted([0, 1], 2))) == [[101, 101]]


def test_function_with_its_own_generator_draws_once(multinomial):
    def order(epoch):
        return WeightedRandomSampler(WEIGHTS, 10, generator=torch.Generator().manual_seed(epoch))

    sampler = make_sampler(order)
    epochs = [run_epoch(sampler, epoch)[0] for epoch in range(2)]
    assert multinomial.call_count == 2
    assert epochs == [list(order(epoch)) for epoch in range(2)]


def test_fabric_draws_once_to_start_and_once_to_resume(multinomial):
    def make_loader():
        sampler = make_sampler(WeightedRandomSampler(WEIGHTS, 23))
        return StatefulDataLoader(range(23), batch_sampler=sampler, collate_fn=list)

    loader = make_loader()
    batches = iter(Fabric(accelerator="cpu").setup_dataloaders(loader))
    next(batches)
    assert multinomial.call_count == 1
    resumed = make_loader()
    resumed.batch_sampler.resume_from(copy.deepcopy(loader.state_dict()))
    assert list(Fabric(accelerator="cpu").setup_dataloaders(resumed)) == list(batches)
    assert multinomial.call_count == 2


def test_trainer_draws_once_per_epoch(multinomial, tmp_path):
    class Weighted(Retriever):
        def train_dataloader(self):
            sampler = make_sampler(WeightedRandomSampler(WEIGHTS, 8), self.exchange)
            return DataLoader(range(23), batch_sampler=sampler, collate_fn=collate)

    make_trainer(max_epochs=2, callbacks=SaveEverywhere(tmp_path)).fit(Weighted(Job()))
    assert multinomial.call_count == 2 + 1  # Lightning's teardown measures one more epoch.
    multinomial.reset_mock()
    make_trainer(max_epochs=2).fit(Weighted(Job()), ckpt_path=tmp_path / "train_batch_end-0.ckpt")
    assert multinomial.call_count == 1 + 1
