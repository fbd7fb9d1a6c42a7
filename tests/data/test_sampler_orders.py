"""``global_batch_sampler`` takes its order from any sampler."""

import itertools
import pickle
import random
from functools import partial

import numpy as np
import pytest
import torch
from lightning.fabric import Fabric
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    Sampler,
    WeightedRandomSampler,
)
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Exchange,
    Ring,
    distributed_sampler,
    even_steps,
    gather_samples,
    global_batch_sampler,
)
from collectives.errors import ArgumentError, CheckpointError, ExchangeMismatch
from collectives.testing import simulate
from tests.support.lightning_runners import make_runtime
from tests.support.resume_job import Job, Retriever, SaveEverywhere, collate, make_trainer

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

LENGTHS = [1 + i * 7 % 5 for i in range(23)]


class TokenBudget:
    """Yields batches of at most eight tokens. Their number differs from epoch to epoch."""

    def __len__(self):
        return 10  # Only an estimate.

    def __iter__(self):
        batch = []
        for index in np.random.permutation(len(LENGTHS)):
            if sum(LENGTHS[i] for i in [*batch, index]) > 8:
                yield batch
                batch.clear()
            batch.append(index)
        yield batch


class ByEpoch(Sampler):
    """Has its own generator, which it seeds from the epoch."""

    def set_epoch(self, epoch):
        self.generator = random.Random(epoch)

    def __len__(self):
        return 23

    def __iter__(self):
        return iter(self.generator.sample(range(23), 23))


class InPlace(Sampler):
    def __init__(self):
        self.indices = list(range(23))

    def __len__(self):
        return 23

    def __iter__(self):
        random.shuffle(self.indices)
        return iter(self.indices)


def weighted(**options):
    return WeightedRandomSampler(LENGTHS, 23, **options)


ORDERS = {
    "weighted": (weighted, 5),
    "set_epoch": (ByEpoch, 5),
    "function": (lambda: lambda _epoch: InPlace(), 5),
    "tensor": (lambda: lambda _epoch: torch.randperm(23), 5),
    "batches": (lambda: BatchSampler(ByEpoch(), 6, drop_last=False), None),
    "tokens": (TokenBudget, None),
}


def make_sampler(order, batch_size=5, exchange=None, **options):
    exchange = exchange or Exchange(Ring, RawDDPAdapter(alone=True))
    options = {"batch_size": batch_size, "replicate": (), "allow_empty": True, **options}
    return global_batch_sampler(order, exchange, **options)


def make_named(name, exchange=None, **options):
    make_order, batch_size = ORDERS[name]
    return make_sampler(make_order(), batch_size, exchange, **options)


def epochs_of(sampler, epochs=range(3)):
    result = []
    for epoch in epochs:
        sampler.set_epoch(epoch)
        result.append(list(sampler))
        assert len(sampler) == len(result[-1])
    return result


def test_weights_are_used():
    assert list(make_sampler(WeightedRandomSampler([0, 0, 0, 1], 4), 3)) == [[3, 3, 3], [3]]


def test_seed_of_the_order_never_changes():
    """Checkpoints only store a position in this order, and its checksum."""
    sampler = make_sampler(lambda _: [random.randrange(100) for _ in range(3)], seed=-5)
    assert epochs_of(sampler, [2]) == [[[43, 30, 61]]]
    options = {"num_samples": 3, "batch_size": 5, "shuffle": True, "seed": -5}
    assert iter(sampler).state_dict()["global_batch_sampler"] == options | {"checksum": 2354827387}


@pytest.mark.parametrize("name", ORDERS)
def test_global_batches_match_a_single_process(name):
    expected = epochs_of(make_named(name))
    assert len(set(map(str, expected))) == 3
    assert epochs_of(make_named(name), [2, 0]) == expected[::-2]
    by_rank = simulate(3, lambda adapter: epochs_of(make_named(name, Exchange(Ring, adapter))))
    for epoch, batches in enumerate(expected):
        steps = list(zip(*(epochs[epoch] for epochs in by_rank), strict=True))
        assert [list(itertools.chain(*step)) for step in steps] == batches
        assert all(max(map(len, step)) - min(map(len, step)) <= 1 for step in steps)


def test_each_batch_is_a_global_batch():
    batches = [[4, 2, 0], [1], [3, 3]]
    assert list(make_sampler(batches, None)) == batches
    for epoch in epochs_of(make_named("tokens")):
        assert sorted(itertools.chain(*epoch)) == list(range(23))
        assert max(sum(LENGTHS[i] for i in batch) for batch in epoch) == 8


def test_small_batch_in_the_middle_is_rejected():
    def program(adapter):
        batches = [[0, 1], [2], [3, 4], [5, 6], [7, 8]]
        sampler = make_sampler(batches, None, Exchange(Ring, adapter), allow_empty=False)
        with pytest.raises(ArgumentError, match="has 1 samples for 2 replicas"):
            next(iter(sampler))

    simulate(2, program)


def test_global_generators_are_unchanged():
    before = torch.get_rng_state(), random.getstate(), np.random.get_state()[1].tolist()
    for name in ORDERS:
        list(make_named(name))
    assert torch.get_rng_state().equal(before[0])
    assert (random.getstate(), np.random.get_state()[1].tolist()) == before[1:]


def test_new_weights_apply_to_the_next_pass():
    order = WeightedRandomSampler([1, 0], 2)
    sampler = make_sampler(order)
    assert len(sampler) == 1
    order.weights = order.weights.flip(0)
    assert list(sampler) == [[1, 1]]


def test_copies_have_the_same_order():
    sampler = make_named("weighted")
    expected = epochs_of(sampler)
    assert epochs_of(pickle.loads(pickle.dumps(sampler))) == expected


# ---- errors --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("order", "fixed"),
    [
        (weighted(generator=torch.Generator()), weighted()),
        (RandomSampler(range(23), generator=torch.Generator()), RandomSampler(range(23))),
        (InPlace(), lambda _epoch: InPlace()),
    ],
)
def test_order_that_depends_on_earlier_passes(order, fixed):
    with pytest.raises(
        ArgumentError, match=r"two different orders.*use the global generators.*lambda epoch"
    ):
        len(make_sampler(order))
    first, second = epochs_of(make_sampler(fixed), [0, 1])
    assert first != second
    assert epochs_of(make_sampler(fixed), [1]) == [second]


def test_sampler_that_may_be_endless():
    class Unsized(Sampler):
        def __iter__(self):
            return iter([2, 1])

    with pytest.raises(ArgumentError, match="pass lambda epoch: sampler"):
        make_sampler(Unsized())
    assert list(make_sampler(lambda _epoch: Unsized())) == [[2, 1]]


def test_sampler_that_is_already_split():
    split = DistributedSampler(range(8), num_replicas=2, rank=0)
    for order, batch_size in [(split, 2), (BatchSampler(split, 2, drop_last=False), None)]:
        with pytest.raises(ArgumentError, match="already split across ranks"):
            list(make_sampler(order, batch_size))
    whole = DistributedSampler(range(8), num_replicas=1, rank=0)
    assert epochs_of(make_sampler(whole, 8), [3]) == [[list(whole)]]
    assert whole.epoch == 3


def test_options_that_dont_fit_the_sampler():
    with pytest.raises(ArgumentError, match="batch_size=None if it yields lists"):
        list(make_sampler(TokenBudget(), 4))
    with pytest.raises(ArgumentError, match="yields single indices"):
        list(make_sampler(weighted(), None))
    with pytest.raises(ArgumentError, match="remove shuffle=True"):
        make_sampler(weighted(), shuffle=True)
    with pytest.raises(ArgumentError, match="pass drop_last to your own sampler"):
        make_sampler(TokenBudget(), None, drop_last=True)


@pytest.mark.parametrize("order", [weighted(), TokenBudget()])
def test_distributed_sampler_rejects_a_sampler(order):
    ring = Exchange(Ring, RawDDPAdapter(alone=True))
    with pytest.raises(ArgumentError, match=r"would be ignored.*global_batch_sampler"):
        distributed_sampler(order, ring, replicate=())


def test_gather_samples_asks_for_ids():
    ring = Exchange(Ring, RawDDPAdapter(alone=True))
    loader = DataLoader(range(23), batch_sampler=make_named("weighted", ring, shuffle=False))
    with pytest.raises(ArgumentError, match=r"cannot determine the order.*ids="):
        gather_samples(list(loader), ring, loader=loader)


# ---- resuming ------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["weighted", "tokens"])
def test_fabric_resumes_from_every_step(name):
    def train(first_epoch, state=None):
        loader = StatefulDataLoader(range(23), batch_sampler=make_named(name), collate_fn=list)
        if state is not None:
            loader.load_state_dict(state)
        wrapped = Fabric(accelerator="cpu").setup_dataloaders(loader)
        for epoch in range(first_epoch, 3):
            for batch in wrapped:
                yield (batch, len(wrapped)), epoch, loader.state_dict()

    history = list(train(0))
    for done, (_, epoch, state) in enumerate(history, 1):
        assert [x for x, *_ in train(epoch, state)] == [x for x, *_ in history[done:]]


def test_order_cannot_change_mid_epoch():
    saved = StatefulDataLoader(range(23), batch_sampler=make_sampler(weighted()))
    next(iter(saved))
    sampler = make_sampler(WeightedRandomSampler(LENGTHS[::-1], 23))
    with pytest.raises(CheckpointError, match=r"began with .*'checksum'"):
        sampler.resume_from(saved.state_dict())


class Ordered(Retriever):
    def __init__(self, name):
        super().__init__(Job())
        self.name = name
        self.validated = []
        self.loaded_in = []

    def train_dataloader(self):
        self.loaded_in.append(self.current_epoch)
        sampler = make_named(self.name, self.exchange, seed=SEED)
        return DataLoader(range(23), batch_sampler=sampler, collate_fn=collate)

    def val_dataloader(self):
        return DataLoader(range(1))

    def validation_step(self, _):
        self.validated.append(len(self.towers.seen))


SEED = 17  # The second epoch has more batches than the first, and the third has fewer.


@pytest.mark.sample("tokens")
@pytest.mark.parametrize("name", ["weighted", "batches", "tokens"])
def test_trainer_resumes_from_every_step(name, tmp_path):
    epochs = epochs_of(make_named(name, seed=SEED))
    lengths = list(map(len, epochs))
    assert name != "tokens" or lengths[2] < lengths[0] < lengths[1]
    expected = Ordered(name)
    make_trainer(max_epochs=3, callbacks=SaveEverywhere(tmp_path)).fit(expected)
    assert expected.towers.seen == list(itertools.chain(*epochs))
    assert expected.loaded_in == [0]  # Calling it again might split the data differently.
    assert expected.validated == list(itertools.accumulate(lengths))
    for step in range(lengths[1]):
        module = Ordered(name)
        path = tmp_path / f"train_batch_end-{step}.ckpt"
        make_trainer(max_epochs=3).fit(module, ckpt_path=path)
        assert module.towers.weights().equal(expected.towers.weights()), step


class Hiding:
    def __init__(self, loader, _exchange):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        yield from self.loader


@pytest.mark.parametrize("wrap", [Hiding, partial(even_steps, mode="min_size")])
def test_wrapper_gets_each_epochs_length(wrap):
    module = Ordered("tokens")
    loader = wrap(module.train_dataloader(), module.exchange)
    module.train_dataloader = lambda: loader
    make_trainer(max_epochs=3).fit(module)
    assert module.towers.seen == list(itertools.chain(*epochs_of(make_named("tokens", seed=SEED))))


def test_validation_is_never_cut_short():
    def fit(order):
        module = Ordered("weighted")
        sampler = make_sampler(order, None, module.exchange, seed=SEED)
        module.val_dataloader = lambda: DataLoader(range(23), batch_sampler=sampler)
        make_trainer(max_epochs=2).fit(module)
        return len(module.validated)

    with pytest.raises(ArgumentError, match=r"now has 12 batches.*after 11.*as a list"):
        fit(TokenBudget())
    batches = [list(batch) for batch in TokenBudget()]
    assert fit(batches) == 2 * len(batches)


def test_new_length_doesnt_delay_a_reload():
    module = Ordered("tokens")
    make_trainer(max_epochs=3, reload_dataloaders_every_n_epochs=2).fit(module)
    assert module.loaded_in == [0, 2]


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_token_budget_on_two_ranks():
    module = Ordered("tokens")
    make_runtime("Trainer", max_epochs=3, use_distributed_sampler=True).fit(module)
    by_rank = [None, None]
    torch.distributed.all_gather_object(by_rank, module.towers.seen)
    expected = list(itertools.chain(*epochs_of(make_named("tokens", seed=SEED))))
    assert [first + second for first, second in zip(*by_rank, strict=True)] == expected


@pytest.mark.ranks(2)
def test_order_that_differs_across_ranks(rank):
    module = Retriever(Job())
    sampler = make_sampler(WeightedRandomSampler([rank, 1 - rank], 4), 2, module.exchange)
    module.train_dataloader = lambda: DataLoader(
        range(2), batch_sampler=sampler, collate_fn=collate
    )
    with pytest.raises(ExchangeMismatch, match="WeightedRandomSampler's order differs across"):
        make_runtime("Trainer").fit(module)
    assert module.towers.seen == []


class Mining(Retriever):
    """Changes the weights at the start of each epoch, after the Trainer has asked for a length."""

    def train_dataloader(self):
        self.order = WeightedRandomSampler(torch.ones(3), 2)
        sampler = make_sampler(self.order, 1, self.exchange)
        return DataLoader(range(3), batch_sampler=sampler, collate_fn=collate)

    def on_train_epoch_start(self):
        self.order.weights = torch.eye(3)[self.current_epoch]


def test_weights_that_change_in_a_hook(tmp_path):
    module = Mining(Job())
    make_trainer(max_epochs=3, callbacks=SaveEverywhere(tmp_path)).fit(module)
    assert module.towers.seen == [[0], [0], [1], [1], [2], [2]]
    with pytest.raises(CheckpointError, match="'checksum'"):  # The hook isn't called on a resume.
        make_trainer(max_epochs=3).fit(Mining(Job()), ckpt_path=tmp_path / "train_batch_end-0.ckpt")
