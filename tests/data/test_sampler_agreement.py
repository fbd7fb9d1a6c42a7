"""Ranks whose samplers have different orders get an error, but a rank may peek on its own."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, SubsetRandomSampler

from adapters.fabric import FabricAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, global_batch_sampler
from collectives.errors import ExchangeMismatch
from tests.support.batch_samplers import Recorder, batches_in, make_sampler
from tests.support.lightning_runners import make_runtime


def from_randperm(seed, ring):
    torch.manual_seed(seed)
    order = SubsetRandomSampler(torch.randperm(16))
    return global_batch_sampler(order, ring, batch_size=4, replicate=())


# Each takes a number that's meant to be the same on all ranks.
SAMPLERS = {
    "seed": lambda number, ring: make_sampler(16, ring, seed=42 + number),
    "length": lambda number, ring: make_sampler(16 - 4 * number, ring),
    "constructor": from_randperm,
}


def make_loader(sampler):
    return DataLoader(range(16), batch_sampler=sampler)


def read_epoch(loader, ring):
    return [ring.all_gather(batch).tolist() for batch in loader]


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", SAMPLERS)
@pytest.mark.parametrize("has_fabric", [False, True])
@pytest.mark.ranks(2)
def test_different_orders_in_a_custom_loop(rank, name, has_fabric):
    fabric = make_runtime("Fabric")
    fabric.launch()
    ring = Exchange(Ring, FabricAdapter(fabric) if has_fabric else RawDDPAdapter())
    prepare = fabric.setup_dataloaders if has_fabric else lambda loader: loader

    fixed = prepare(make_loader(SAMPLERS[name](0, ring)))
    assert sorted(sum(read_epoch(fixed, ring), [])) == list(range(16))  # noqa: RUF017

    loader = prepare(make_loader(SAMPLERS[name](1 + rank, ring)))
    if rank == 0:
        next(iter(loader))
    dist.barrier()
    if rank == 1:
        with pytest.raises(ExchangeMismatch, match=r"order differs across ranks.*seed="):
            next(iter(loader))


@pytest.mark.sample(1)
@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on validation.
@pytest.mark.parametrize("method", ["fit", "validate"])
@pytest.mark.ranks(2)
def test_different_seeds_under_a_trainer(rank, method):
    module = Recorder()
    loader = make_loader(SAMPLERS["seed"](rank, module.ring))
    with pytest.raises(ExchangeMismatch, match="Pass the same seed="):
        getattr(make_runtime("Trainer"), method)(module, loader)
    assert module.batches == []


@pytest.mark.ranks(3)
def test_healthy_programs_that_look_similar(rank):
    ring = Exchange(Ring, RawDDPAdapter())

    def check(sampler, epoch=0, **options):
        sampler.set_epoch(epoch)
        assert read_epoch(make_loader(sampler), ring) == batches_in(epoch, length=16, **options)

    # One rank looks at a batch, first with an extra loader and then with the real one.
    train = make_sampler(16, ring)
    if rank == 1:
        next(iter(make_sampler(16, ring)))
        next(iter(train))
    check(train)
    # A second loader has the same options, but its own seed.
    check(make_sampler(16, ring, seed=1), seed=1)
    # The sampler is rebuilt with a new seed for each epoch.
    for seed in range(2, 5):
        check(make_sampler(16, ring, seed=seed), seed=seed)
    # One rank is an entire epoch ahead of the others, and another one reads an extra loader.
    if rank == 2:
        train.set_epoch(7)
        list(train)
    if rank == 0:
        list(make_sampler(9, ring, batch_size=3, shuffle=False))
    check(train, epoch=7)
    # The user turned the check off.
    ring.check_samples = False
    assert len(read_epoch(make_loader(make_sampler(16, ring, seed=rank + 9)), ring)) == 4
