"""``SeededDataset`` gives each sample the same random numbers, whoever loads it."""

import copy
import pickle
import random

import numpy as np
import pytest
import torch
from torch.utils.data import ChainDataset, DataLoader, Dataset, Subset
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, Ring, SeededDataset, global_batch_sampler
from collectives.errors import ArgumentError
from collectives.testing import simulate

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.


def draw():
    return int(torch.randint(10**6, ())), np.random.randint(10**6), random.randrange(10**6)


class Noise(Dataset):
    def __len__(self):
        return 11

    def __getitem__(self, index):
        return index, *draw()


def make_sampler(exchange=None, epoch=0, order=range(11), **options):
    exchange = exchange or Exchange(Ring, RawDDPAdapter(alone=True))
    options = {"batch_size": 4, "replicate": (), "allow_empty": True, **options}
    sampler = global_batch_sampler(order, exchange, **options)
    sampler.set_epoch(epoch)
    return sampler


def load(dataset=None, collate_fn=list, num_workers=0, **options):
    seeded = SeededDataset(dataset or Noise())
    sampler = make_sampler(**options)
    loader = DataLoader(
        seeded, batch_sampler=sampler, collate_fn=collate_fn, num_workers=num_workers
    )
    return list(loader)


def samples_in(batches):
    return [sample for batch in batches for sample in batch]


def test_seeds_never_change():
    """Checkpoints don't store them."""
    assert load(epoch=2, seed=-5)[1][0] == (8, 465174, 205312, 183650)
    assert load(collate_fn=SeededDataset.seeded_collate(lambda _: draw()))[1] == (
        573722,
        388806,
        502428,
    )


@pytest.mark.parametrize("size", [2, 3, 5])
def test_same_numbers_on_any_number_of_ranks(size):
    by_rank = simulate(size, lambda adapter: load(exchange=Exchange(Ring, adapter)))
    assert list(map(samples_in, zip(*by_rank, strict=True))) == load()


def test_same_numbers_with_any_batch_size():
    assert samples_in(load(batch_size=3)) == samples_in(load())


def test_ranks_that_share_a_sample_get_the_same_numbers():
    def program(adapter):
        exchange = Exchange(Mesh((2, 2), axes=("data", "tile")), adapter)
        collate_fn = SeededDataset.seeded_collate(lambda samples: [*samples, draw()])
        return load(exchange=exchange, replicate="tile", collate_fn=collate_fn)

    by_rank = simulate(4, program)
    assert by_rank[0::2] == by_rank[1::2]
    assert by_rank[0][0][-1] != by_rank[2][0][-1]


def test_no_two_samples_or_generators_share_their_numbers():
    repeated = torch.utils.data.SubsetRandomSampler([3] * 11)
    runs = [load(order=repeated, epoch=epoch, seed=seed) for epoch in (0, 1) for seed in (0, 1)]
    numbers = [x for run in runs for _, *drawn in samples_in(run) for x in drawn]
    assert len(set(numbers)) == 4 * 11 * 3


class Unreadable(Noise):
    def __getitem__(self, index):
        raise OSError(index)


def test_generators_of_the_training_process_are_unchanged():
    def draw_after(action):
        torch.manual_seed(1)
        np.random.seed(1)
        random.seed(1)
        action()
        return draw()

    def fail():
        with pytest.raises(OSError, match="3"):
            load(Unreadable())

    expected = draw_after(lambda: list(DataLoader(range(11))))  # A loader draws its workers' seed.
    collate_fn = SeededDataset.seeded_collate(lambda _: draw())
    assert draw_after(lambda: load(collate_fn=collate_fn)) == expected
    assert draw_after(fail) == expected


def add_noise(samples):
    return [*samples, draw()]


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=120)
def test_workers_get_the_same_numbers():
    wrapped = SeededDataset.seeded_collate(add_noise)
    expected = load(collate_fn=wrapped)
    assert load(collate_fn=add_noise, num_workers=2) == expected
    assert load(collate_fn=wrapped, num_workers=1) == expected


def test_seeded_collate_can_be_called_by_hand():
    assert SeededDataset.seeded_collate(sum)([1, 2]) == 3


class Batched(Noise):
    __getitem__ = None

    def __getitems__(self, indices):
        return [(index, *draw()) for index in indices]


def test_dataset_with_getitems():
    assert load(Batched()) == load(Subset(Noise(), range(11))) == load()


def test_getitems_that_collates_is_rejected():
    class Collated(Noise):
        def __getitems__(self, indices):
            return {"id": torch.tensor(indices)}

    with pytest.raises(ArgumentError, match=r"Collated.__getitems__.*a list with one sample"):
        load(Collated())


def test_attributes_belong_to_the_dataset():
    dataset = Subset(Noise(), [1, 2])
    seeded = SeededDataset(dataset)
    assert (len(seeded), seeded.indices, seeded.dataset) == (2, [1, 2], dataset.dataset)
    seeded.indices = [5]
    assert dataset.indices == [5]
    for duplicate in (copy.deepcopy(seeded), pickle.loads(pickle.dumps(seeded))):
        assert duplicate.indices == [5]
    with pytest.raises(AttributeError, match="'Subset' object has no attribute 'classes'"):
        _ = seeded.classes


class WithState(Noise):
    level = 0

    def state_dict(self):
        return {"level": self.level}

    def load_state_dict(self, state):
        self.level = state["level"]


def test_state_of_the_dataset_is_saved():
    saved, resumed = (
        StatefulDataLoader(SeededDataset(WithState()), batch_sampler=make_sampler())
        for _ in range(2)
    )
    saved.dataset.level = 7
    resumed.load_state_dict(saved.state_dict())
    iter(resumed)
    assert resumed.dataset.level == 7


@pytest.mark.parametrize(
    "make_loader",
    [
        lambda seeded: DataLoader(seeded, 4),
        lambda seeded: DataLoader(seeded, sampler=make_sampler(), batch_size=None),
        lambda seeded: DataLoader(Subset(seeded, range(11)), batch_sampler=make_sampler()),
        lambda seeded: DataLoader(seeded + seeded, batch_sampler=make_sampler()),
    ],
    ids=["other sampler", "batched indexing", "Subset", "ConcatDataset"],
)
def test_samples_are_never_silently_unseeded(make_loader):
    with pytest.raises(ArgumentError, match=r"cannot seed.*wrapper inside SeededDataset"):
        list(make_loader(SeededDataset(Noise())))


def test_hint_keeps_the_global_batch_of_a_loader_with_a_batch_size():
    def program(adapter):
        ring = Exchange(Ring, adapter)
        dataset = SeededDataset(range(16))
        with pytest.raises(ArgumentError, match=r"per-rank size times the number.*global_mean"):
            list(DataLoader(dataset, batch_size=4))
        sampler = global_batch_sampler(dataset, ring, batch_size=4 * ring.size, replicate=())
        return [len(batch) for batch in DataLoader(dataset, batch_sampler=sampler)]

    assert simulate(2, program) == [[4, 4], [4, 4]]


@pytest.mark.parametrize("dataset", [ChainDataset([]), iter([1]), None])
def test_dataset_must_be_map_style(dataset):
    with pytest.raises(ArgumentError, match="expected a map-style dataset"):
        SeededDataset(dataset)
