"""Rolling back, saving early, peeking and ``len`` don't change which samples a run gets."""

from __future__ import annotations

import copy
import io
from itertools import islice

import pytest
import torch
from lightning.fabric import Fabric
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Sampler

from adapters.fabric import FabricAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, SeededDataset, global_batch_sampler
from collectives.errors import ArgumentError
from tests.support.batch_samplers import batches_in, make_sampler

StatefulDataLoader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.

LENGTH = 23
WORKERS = [0, pytest.param(1, marks=pytest.mark.slow)]


def epochs(*numbers):
    return [batches_in(number, length=LENGTH) for number in numbers]


def start(has_fabric=True, num_workers=0, kind=StatefulDataLoader, **options):
    """Return a new run's sampler, loader, and the loader that its loop reads."""
    fabric = Fabric(accelerator="cpu")
    ring = Exchange(Ring, FabricAdapter(fabric) if has_fabric else RawDDPAdapter(alone=True))
    if "order" in options:
        sampler = global_batch_sampler(options["order"], ring, batch_size=None, replicate=())
    else:
        sampler = make_sampler(LENGTH, ring, **options)
    workers = {"num_workers": 1, "multiprocessing_context": "fork"} if num_workers else {}
    loader = kind(range(LENGTH), batch_sampler=sampler, collate_fn=list, **workers)
    return sampler, loader, fabric.setup_dataloaders(loader) if has_fabric else loader


def state_after(num_batches, **options):
    _, loader, _ = start(has_fabric=False, **options)
    batches = iter(loader)
    for _ in range(num_batches):
        next(batches)
    return copy.deepcopy(loader.state_dict())


@pytest.mark.parametrize("method", ["fabric.load", "resume_from"])
def test_fabric_goes_back_after_a_loss_spike(method, tmp_path):
    sampler, _, loader = start()
    fabric = Fabric(accelerator="cpu")
    list(loader)
    fabric.save(tmp_path / "good.ckpt", {"loader": loader})
    assert [list(loader) for _ in range(3)] == epochs(1, 2, 3)
    if method == "fabric.load":
        fabric.load(tmp_path / "good.ckpt", {"loader": loader})
    else:
        sampler.resume_from(fabric.load(tmp_path / "good.ckpt")["loader"])
    assert [list(loader) for _ in range(3)] == epochs(1, 2, 3)


@pytest.mark.parametrize("limit", [1, None])
def test_fabric_goes_back_during_a_resumed_epoch(limit):
    sampler, loader, loop = start()
    sampler.resume_from(state_after(2))
    list(islice(loop, limit))
    loader.load_state_dict(state_after(1))
    first, second = epochs(0, 1)
    assert [list(loop), list(loop)] == [first[1:], second]


@pytest.mark.parametrize("num_workers", WORKERS)
def test_saving_between_a_load_and_the_rest_of_its_epoch(num_workers):
    _, loader, loop = start(num_workers=num_workers)
    loader.load_state_dict(state_after(2, num_workers=num_workers))
    loader.state_dict()
    first, second = epochs(0, 1)
    assert [list(loop), list(loop)] == [first[2:], second]


@pytest.mark.parametrize("num_workers", WORKERS)
def test_saving_between_a_load_and_the_loop(num_workers):
    _, earlier, loop = start(num_workers=num_workers)
    for _ in range(2):
        list(loop)
    _, loader, loop = start(num_workers=num_workers)
    loader.load_state_dict(earlier.state_dict())
    loader.state_dict()
    assert [list(loop) for _ in range(2)] == epochs(2, 3)


@pytest.mark.parametrize("num_workers", WORKERS)
def test_peeking_after_resume_from_in_a_custom_loop(num_workers):
    sampler, _, loader = start(has_fabric=False, num_workers=num_workers)
    sampler.resume_from(state_after(1))
    next(iter(loader))
    sampler.set_epoch(0)
    assert list(loader) == epochs(0)[0][1:]
    with pytest.raises(ArgumentError, match="a second pass started in epoch 0"):
        list(loader)
    sampler.set_epoch(1)
    assert [list(loader)] == epochs(1)


@pytest.mark.parametrize("step", [1, 5])
@pytest.mark.parametrize("num_workers", WORKERS)
def test_peeking_after_resume_from_in_fabric(num_workers, step):
    sampler, _, loader = start(num_workers=num_workers)
    sampler.resume_from(state_after(step))
    next(iter(loader))
    with pytest.raises(ArgumentError, match="before calling resume_from"):
        list(loader)

    sampler, _, loader = start(num_workers=num_workers)
    next(iter(loader))
    sampler.resume_from(state_after(step))
    first, second = epochs(0, 1)
    assert [list(loader), list(loader)] == [first[step:], second]


@pytest.mark.parametrize("kind", [StatefulDataLoader, DataLoader])
@pytest.mark.parametrize("num_workers", WORKERS)
def test_resumed_loops_that_only_look_like_a_peek(kind, num_workers):
    def first_loops(step, limit=None, *, sets_epoch=False):
        sampler, _, loader = start(num_workers=num_workers, kind=kind)
        sampler.resume_from(state_after(step))
        loops = []
        for epoch in range(2):
            if sets_epoch:
                sampler.set_epoch(epoch)
            loops.append([batch for _, batch in zip(range(limit or 9), loader, strict=False)])
        return loops

    first, second = epochs(0, 1)
    assert first_loops(6) == [[], second]
    assert first_loops(5) == [first[5:], second]
    assert first_loops(4) == [first[4:], second]
    with pytest.raises(ArgumentError, match="stopped before the end of resumed epoch 0"):
        first_loops(1, limit=2)
    assert first_loops(1, limit=2, sets_epoch=True) == [first[1:3], second[:2]]
    assert first_loops(1, limit=1, sets_epoch=True) == [first[1:2], second[:1]]


@pytest.mark.parametrize("num_workers", WORKERS)
def test_unshuffled_loop_needs_set_epoch_after_resuming_mid_epoch(num_workers):
    sampler, _, loader = start(has_fabric=False, num_workers=num_workers, shuffle=False)
    state = state_after(4, shuffle=False)
    sampler.resume_from(state)
    next(iter(loader))  # With workers, this asks the sampler for the entire rest.
    with pytest.raises(ArgumentError, match="a second pass started in epoch 0"):
        list(loader)

    sampler.resume_from(state)
    whole = batches_in(0, length=LENGTH, shuffle=False)
    for epoch, expected in enumerate([whole[4:], whole, whole]):
        sampler.set_epoch(epoch)
        assert list(loader) == expected


@pytest.mark.slow
@pytest.mark.parametrize("has_fabric", [False, True])
def test_saving_before_resume_from_with_workers(has_fabric):
    sampler, loader, loop = start(has_fabric, num_workers=1)
    loader.state_dict()
    sampler.resume_from(state_after(2))
    with pytest.raises(ArgumentError, match="Call resume_from before the loader's first loop"):
        next(iter(loop))

    sampler, loader, loop = start(has_fabric, num_workers=1)
    sampler.resume_from(state_after(2))
    loader.state_dict()
    assert list(loop) == epochs(0)[0][2:]


def test_next_epoch_may_be_set_during_the_last_batch():
    sampler, loader, _ = start(has_fabric=False)
    sampler.set_epoch(0)
    for step, _ in enumerate(loader):
        loader.state_dict()
        if step == len(loader) - 1:
            sampler.set_epoch(1)
    assert [list(loader)] == epochs(1)


def test_two_fabric_loaders_with_one_sampler_stay_in_step():
    fabric = Fabric(accelerator="cpu")
    sampler = make_sampler(LENGTH, Exchange(Ring, FabricAdapter(fabric)))
    loaders = [DataLoader(range(LENGTH), batch_sampler=sampler, collate_fn=list) for _ in range(2)]
    loaders = fabric.setup_dataloaders(*loaders)
    for expected in epochs(0, 1, 2):
        assert list(zip(*loaders, strict=True)) == list(zip(expected, expected, strict=True))


@pytest.mark.parametrize("kind", [StatefulDataLoader, DataLoader])
@pytest.mark.parametrize("num_workers", WORKERS)
def test_len_before_and_during_each_fabric_loop(kind, num_workers):
    _, _, loader = start(True, num_workers, kind, order=lambda epoch: [[0]] * (epoch + 1))
    for count in (1, 2, 3):
        assert len(loader) == count
        assert [len(loader) for _ in loader] == [count] * count


class Wrapper(Sampler):
    def __init__(self, *samplers):
        self.parts = samplers

    def __len__(self):
        return sum(map(len, self.parts))

    def __iter__(self):
        for part in self.parts:
            yield from part


class Forwarding(Wrapper):
    def set_epoch(self, epoch):
        self.parts[0].set_epoch(epoch + 100)


class ByTask(Sampler):
    def __init__(self, sampler):
        self.tasks = {"first": sampler}

    def __len__(self):
        return len(self.tasks["first"])

    def __iter__(self):
        return iter(self.tasks["first"])


@pytest.mark.parametrize(("wrapper", "offset"), [(Wrapper, 0), (ByTask, 0), (Forwarding, 100)])
def test_set_epoch_reaches_a_sampler_two_wrappers_down(wrapper, offset):
    def shuffled():
        return DistributedSampler(range(LENGTH), num_replicas=1, rank=0)

    order = BatchSampler(wrapper(shuffled()), 4, drop_last=False)
    _, _, loader = start(order=order)
    reference = shuffled()
    for epoch in range(3):
        reference.set_epoch(epoch + offset)
        assert list(loader) == list(BatchSampler(reference, 4, drop_last=False))


def test_seeded_samples_are_a_plain_list():
    sampler = make_sampler(LENGTH)
    loader = DataLoader(SeededDataset(range(LENGTH)), batch_sampler=sampler, collate_fn=lambda x: x)
    batch = next(iter(loader))
    assert type(batch) is list
    file = io.BytesIO()
    torch.save(batch, file)
    assert torch.load(io.BytesIO(file.getvalue())) == epochs(0)[0][0]
