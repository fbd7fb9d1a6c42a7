"""``global_batch_sampler`` yields the same global batches on any number of ranks."""

from __future__ import annotations

import copy
import itertools
import pickle
import tracemalloc
from typing import Any

import pytest
import torch
from lightning.fabric import Fabric
from torch.utils.data import ChainDataset, DataLoader

from adapters.fabric import FabricAdapter, RankLocalStrategy
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Adapter,
    Exchange,
    Mesh,
    Ring,
    even_steps,
    gather_samples,
    global_batch_sampler,
    rank_local,
)
from collectives.errors import ArgumentError, CheckpointError, ExchangeMismatch
from collectives.nn import ClipLoss
from collectives.testing import simulate
from tests.support.batch_samplers import Recorder, batches_in, join, make_sampler
from tests.support.docs import advises
from tests.support.lightning_runners import make_runtime

StatefulDataLoader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # torchdata calls it.


def make_loader(length: int = 11, exchange: Exchange | None = None, **options: Any) -> Any:
    sampler = make_sampler(length, exchange, **options)
    return StatefulDataLoader(range(length), batch_sampler=sampler, collate_fn=list)


def test_huge_dataset_needs_little_memory() -> None:
    sampler = make_sampler(10**9, batch_size=1024)
    tracemalloc.start()
    batch = next(iter(sampler))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(set(batch)) == 1024
    assert peak < 20e6


def test_perfect_retriever_scores_zero_on_seven_samples() -> None:
    def program(adapter: Adapter) -> float:
        (batch,) = make_sampler(7, Exchange(Ring, adapter), batch_size=9)
        features = torch.eye(7)[batch]
        return float(ClipLoss()(features, features, 100.0))

    assert simulate(3, program) == pytest.approx([0] * 3)


@pytest.mark.parametrize(("length", "batch_size", "smallest"), [(10, 4, 2), (8, 2, 2), (1, 4, 1)])
def test_empty_batch_is_rejected_before_the_first_step(
    length: int, batch_size: int, smallest: int
) -> None:
    def program(adapter: Adapter) -> None:
        sampler = make_sampler(length, Exchange(Ring, adapter), batch_size=batch_size)
        problem = f"batch has {smallest} samples for 3 replicas.*the range has {length} samples"
        with pytest.raises(ArgumentError, match=problem, check=advises("allow_empty=True")):
            next(iter(sampler))

    simulate(3, program)


def test_dropped_batch_may_be_small() -> None:
    def program(adapter: Adapter) -> Any:
        return list(make_sampler(9, Exchange(Ring, adapter), drop_last=True))

    assert join(simulate(3, program)) == list(make_sampler(9))[:2]


def test_invalid_arguments() -> None:
    ring = Exchange(Ring, RawDDPAdapter(alone=True))
    invalid: Any
    for invalid in (0, 2.0, "4"):
        with pytest.raises(ArgumentError, match="batch_size must be a positive int"):
            make_sampler(batch_size=invalid)
    with pytest.raises(ArgumentError, match="the global batch size if it's a dataset"):
        list(make_sampler(batch_size=None))
    for invalid in (iter([1]), ChainDataset([]), DataLoader([1])):
        with pytest.raises(ArgumentError, match="expected a map-style dataset"):
            global_batch_sampler(invalid, ring, batch_size=1, replicate=())
    with pytest.raises(ArgumentError, match="expected an Exchange, got 4"):
        global_batch_sampler([1], 4, batch_size=1, replicate=())  # type: ignore[arg-type]
    with pytest.raises(ArgumentError, match="replicate= is required"):
        make_sampler(replicate=None)


@pytest.mark.ranks(2)
def test_subgroup_is_rejected(rank: int) -> None:
    groups = [torch.distributed.new_group([other]) for other in range(2)]
    sampler = make_sampler(exchange=Exchange(Ring, RawDDPAdapter(groups[rank])))
    with pytest.raises(ArgumentError, match="an Exchange over all 2 ranks"):
        list(sampler)


# ---- epochs and resuming -------------------------------------------------------------------------


def test_every_epoch_and_seed_has_its_own_order() -> None:
    orders = [batches_in(epoch, seed=seed) for epoch in range(3) for seed in range(3)]
    assert len(set(map(str, orders))) == 9


def test_second_epoch_needs_set_epoch() -> None:
    sampler = make_sampler()
    next(iter(sampler))  # Looking at a batch doesn't end the epoch.
    assert list(itertools.islice(sampler, 3)) == batches_in(0)
    with pytest.raises(ArgumentError, match=r"Call sampler.set_epoch\(epoch\).*shuffle=False"):
        list(sampler)
    sampler.set_epoch(1)
    assert list(sampler) == list(sampler) == batches_in(1)

    in_order = make_sampler(shuffle=False)
    assert list(in_order) == list(in_order)


def test_epoch_after_a_resume_needs_set_epoch() -> None:
    finished = make_loader()
    list(finished)
    loader = make_loader()
    loader.load_state_dict(finished.state_dict())
    with pytest.raises(ArgumentError, match="set_epoch"):
        list(loader)


@pytest.mark.parametrize("has_fabric", [False, True])
@pytest.mark.parametrize("argument", ["batch_sampler", "sampler"])
@pytest.mark.parametrize("method", ["load_state_dict", "resume_from"])
def test_resuming_from_every_step(has_fabric: bool, argument: str, method: str) -> None:
    def train(first_epoch: int, state: Any = None) -> Any:
        fabric = Fabric(accelerator="cpu")
        sampler = make_sampler(exchange=Exchange(Ring, FabricAdapter(fabric)))
        options = {"batch_size": None} if argument == "sampler" else {}
        loader = StatefulDataLoader(torch.arange(11), **{argument: sampler}, **options)
        if state is not None:
            getattr(sampler if method == "resume_from" else loader, method)(state)
        wrapped = fabric.setup_dataloaders(loader) if has_fabric else loader
        for epoch in range(first_epoch, 3):
            if not has_fabric:
                sampler.set_epoch(epoch)
            for batch in wrapped:
                yield [batch.tolist()], epoch, copy.deepcopy(loader.state_dict())
            yield [], epoch + 1, copy.deepcopy(loader.state_dict())

    history = list(train(0))
    for done, (_, epoch, state) in enumerate(history, 1):
        rest = [batch for batches, *_ in train(epoch, state) for batch in batches]
        assert rest == [batch for batches, *_ in history[done:] for batch in batches]


def state_after(steps: int, loader: Any) -> Any:
    list(itertools.islice(loader, steps))
    return loader.state_dict()


@pytest.mark.parametrize("size", [2, 4])
def test_resuming_on_other_ranks(size: int) -> None:
    def stop(adapter: Adapter) -> Any:
        return state_after(2, make_loader(48, Exchange(Ring, adapter), batch_size=12))

    def resume(adapter: Adapter, state: Any) -> Any:
        ring = Exchange(Ring, adapter)
        loader = even_steps(make_loader(48, ring, batch_size=12), ring, mode="min_size")
        loader.load_state_dict(state)
        return list(loader)

    state = simulate(3, stop)[0]
    assert join(simulate(size, resume, state)) == list(make_sampler(48, batch_size=12))[2:]


def test_set_epoch_wins_over_the_saved_position() -> None:
    """A loop that breaks out of an epoch saves a position that it doesn't want to continue."""
    loader = make_loader()
    loader.load_state_dict(state_after(1, make_loader()))
    loader.batch_sampler.set_epoch(1)
    assert list(loader) == batches_in(1)


@pytest.mark.parametrize(
    "change", [{"length": 12}, {"batch_size": 2}, {"seed": 1}, {"shuffle": False}], ids=str
)
def test_options_can_only_change_between_epochs(change: dict[str, Any]) -> None:
    loader = make_loader(**change)
    loader.load_state_dict(state_after(2, make_loader()))
    with pytest.raises(CheckpointError, match=r"began with .*'batch_size': 4.*Finish the epoch"):
        iter(loader)

    loader.load_state_dict(state_after(3, make_loader()))
    assert list(loader) == []
    loader.batch_sampler.set_epoch(1)
    assert list(loader) == batches_in(1, **change)


@pytest.mark.parametrize("batch_size", [1, 2, 8])
def test_batch_size_may_change_if_the_position_is_between_two_batches(batch_size: int) -> None:
    sampler = make_sampler(batch_size=batch_size)
    sampler.resume_from(state_after(2, make_loader()))
    assert list(sampler) == batches_in(0, batch_size=batch_size)[8 // batch_size :]


@pytest.mark.parametrize(
    "change",
    [{"batch_size": 3}, {"batch_size": 8, "drop_last": True}, {"batch_size": 2, "seed": 1}],
    ids=str,
)
def test_batch_size_that_cannot_continue_the_epoch(change: dict[str, Any]) -> None:
    with pytest.raises(CheckpointError, match="Finish the epoch"):
        make_sampler(**change).resume_from(state_after(2, make_loader()))


def test_epoch_that_was_set_back_to_zero() -> None:
    """Without its adapter, we can't tell Fabric's count from the user's epoch."""
    saved = make_loader()
    saved.batch_sampler.set_epoch(2)
    loader = StatefulDataLoader(torch.arange(11), sampler=make_sampler(), batch_size=None)
    loader.load_state_dict(state_after(1, saved))
    with pytest.raises(CheckpointError, match=r"saved in epoch 2.*FabricAdapter"):
        list(Fabric(accelerator="cpu").setup_dataloaders(loader))


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=120)
def test_fabric_moves_on_from_a_finished_loader_with_an_earlier_snapshot() -> None:
    options = {"collate_fn": list, "num_workers": 1, "snapshot_every_n_steps": 2}
    saved, resumed = (
        StatefulDataLoader(range(11), batch_sampler=make_sampler(), **options) for _ in range(2)
    )
    list(saved)
    resumed.load_state_dict(saved.state_dict())
    assert list(Fabric(accelerator="cpu").setup_dataloaders(resumed)) == batches_in(1)


def test_resume_from_needs_the_state_of_a_loader_with_our_sampler() -> None:
    for state in ({}, {"model": 1}, state_after(1, StatefulDataLoader(range(11), 4))):
        with pytest.raises(ArgumentError, match="expected the state of a StatefulDataLoader"):
            make_sampler().resume_from(state)


@pytest.mark.slow
@pytest.mark.ranks(1, backend=None, timeout=120)
def test_resume_from_a_loader_with_workers() -> None:
    options = {"num_workers": 1, "snapshot_every_n_steps": 2}
    saved = StatefulDataLoader(range(19), batch_sampler=make_sampler(19), **options)
    sampler = make_sampler(19)
    sampler.resume_from(state_after(3, saved))
    assert list(sampler) == list(make_sampler(19))[3:]


def test_position_from_another_sampler() -> None:
    loader = make_loader()
    loader.load_state_dict(state_after(1, StatefulDataLoader(range(11), 4)))
    with pytest.raises(CheckpointError, match="began with another sampler"):
        iter(loader)


def test_saved_position_keeps_loading() -> None:
    options = {"num_samples": 11, "batch_size": 4, "shuffle": True, "seed": 0}
    batches = iter(make_sampler())
    batches.load_state_dict(
        {"global_batch_sampler": options, "epoch": 0, "step": 1, "num_steps": 3}
    )
    assert list(batches) == list(make_sampler())[1:]


def test_copies_keep_the_options_and_the_epoch() -> None:
    sampler = make_sampler(seed=3, drop_last=True)
    sampler.set_epoch(1)
    copies = [copy.deepcopy(sampler), pickle.loads(pickle.dumps(sampler))]
    assert list(map(list, copies)) == [list(sampler)] * 2


# ---- frameworks ----------------------------------------------------------------------------------


@pytest.mark.parametrize("mesh", [Ring, Mesh((2, 2))], ids=["ring", "mesh"])
@pytest.mark.parametrize("shuffle", [False, True])
def test_gather_samples(mesh: Any, shuffle: bool) -> None:
    def program(adapter: Adapter) -> None:
        exchange = Exchange(mesh, adapter)
        replicate = exchange.topology.axes[1:]
        sampler = make_sampler(9, exchange, shuffle=shuffle, replicate=replicate, allow_empty=True)
        data: Any = range(9)
        loader = DataLoader(data, batch_sampler=sampler, collate_fn=torch.LongTensor)
        assert gather_samples(list(loader), exchange, loader=loader).tolist() == list(data)
        if shuffle:
            sampler.set_epoch(1)
            with pytest.raises(ArgumentError, match="Use shuffle=False"):
                gather_samples(list(loader), exchange, loader=loader)

    simulate(4, program)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # Lightning advises on validation.
@pytest.mark.ranks(3)
def test_trainer_with_workers_shows_the_error_for_an_empty_batch() -> None:
    module = Recorder()
    data: Any = range(10)
    loader = DataLoader(data, batch_sampler=make_sampler(10, module.ring), num_workers=1)
    trainer = make_runtime("Trainer", use_distributed_sampler=True, limit_val_batches=0)
    with pytest.raises(ArgumentError, match="allow_empty=True"):
        trainer.fit(module, loader)


@pytest.mark.ranks(3)
def test_fabric_keeps_the_sampler_and_counts_passes_that_end_early() -> None:
    fabric = make_runtime("Fabric")
    fabric.launch()
    ring = Exchange(Ring, FabricAdapter(fabric))
    data: Any = range(11)
    loader = fabric.setup_dataloaders(DataLoader(data, batch_sampler=make_sampler(11, ring)))
    for epoch in range(3):
        assert ring.all_gather(next(iter(loader))).tolist() == batches_in(epoch)[0]


def test_fabric_counts_from_the_restored_epoch() -> None:
    saved = make_loader()
    saved.batch_sampler.set_epoch(5)
    resumed = make_loader()
    resumed.load_state_dict(state_after(1, saved))
    loader: Any = Fabric(accelerator="cpu").setup_dataloaders(resumed)
    first_batches = [next(iter(loader)) for _ in range(3)]
    assert first_batches == [batches_in(5)[1], batches_in(6)[0], batches_in(7)[0]]


@pytest.mark.ranks(2)
def test_fabric_checks_the_sampler_against_rank_local() -> None:
    fabric = make_runtime("Fabric", strategy=RankLocalStrategy())
    fabric.launch()
    ring = Exchange(Ring, FabricAdapter(fabric))
    rank_local(torch.nn.Sequential(torch.nn.Linear(1, 1)), ring, "0", samples="same")
    data: Any = range(11)
    fabric.setup_dataloaders(
        DataLoader(data, batch_sampler=make_sampler(11, ring, replicate="ring"))
    )
    with pytest.raises(ExchangeMismatch, match="gives each rank different samples"):
        fabric.setup_dataloaders(DataLoader(data, batch_sampler=make_sampler(11, ring)))
