"""Ranks that split a sample must load the same samples, and ranks that split a batch must not."""

from __future__ import annotations

import copy
import gc
import pickle
from functools import partial

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from torch.nn.functional import normalize, pad, scaled_dot_product_attention
from torch.utils.data import DataLoader, DistributedSampler

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import (
    Exchange,
    Mesh,
    SeededDataset,
    distributed_sampler,
    functional,
    global_batch_sampler,
)
from collectives.errors import ArgumentError, ExchangeMismatch
from collectives.nn import ClipLoss, SigLipLoss, ring_attention, scan_states
from collectives.testing import simulate
from tests.support.lightning_runners import make_runtime

SAMPLES = torch.randn(4, 12, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
LINE = Mesh((-1,), axes=("x",))
DIFFERENT = "may give different samples to the ranks along 'x'"

# ---- ranks that split a sample -------------------------------------------------------------------


def halo(x, line):
    padded = line.halo_exchange(x, {1: "x"}, width=(1, 0))
    return padded[:, 1:] - padded[:, :-1]


def attention(x, line):
    return ring_attention(x[:, None], x[:, None], x[:, None], line)[:, 0]


def running_sum(x, line):
    total = x.sum(1, keepdim=True)
    return x.cumsum(1) + scan_states(torch.ones_like(total), total, line)


# Each layer on this rank's tile, and in a single process.
LAYERS = {
    "halo_exchange": (halo, lambda x: pad(x, (0, 0, 1, 0)).diff(dim=1)),
    "ring_attention": (attention, lambda x: scaled_dot_product_attention(x, x, x)),
    "scan_states": (running_sum, lambda x: x.cumsum(1)),
}


def check_layer(name, batch, line, wrap=lambda layer: layer):
    """Run a layer on this rank's tile of ``batch``, and compare it with a single process."""
    layer, reference = LAYERS[name]
    tile = line.local_slices(batch.shape, {1: "x"})
    result = wrap(layer)(batch[tile], line)
    torch.testing.assert_close(result, reference(batch)[tile])
    return result


class Module(pl.LightningModule):
    def __init__(self, step, train, validate=None):
        super().__init__()
        self.line = Exchange(LINE, LightningAdapter(self))
        self.weight = torch.nn.Parameter(torch.ones((), dtype=torch.float64))
        self.step = step
        self.train_dataloader = lambda: train(self.line)
        self.val_dataloader = lambda: (validate or train)(self.line)
        self.num_steps = 0

    def training_step(self, batch):
        self.num_steps += 1
        return self.step(batch, self.line).sum() * self.weight

    validation_step = training_step

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())


def fit(module, use_distributed_sampler=True):
    trainer = make_runtime("Trainer", max_epochs=1, use_distributed_sampler=use_distributed_sampler)
    trainer.fit(module)
    return module.num_steps


def ordinary(_line):
    return DataLoader(SAMPLES, batch_size=2)


def replicated(line):
    return DataLoader(SAMPLES, 2, sampler=distributed_sampler(SAMPLES, line, replicate="x"))


def replicated_batches(line):
    sampler = global_batch_sampler(SAMPLES, line, batch_size=2, replicate="x", shuffle=False)
    return DataLoader(SAMPLES, batch_sampler=sampler)


@pytest.mark.sample("ranks=2-halo_exchange")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("name", LAYERS)
def test_trainers_default_sampler(name):
    def step(batch, line):
        return check_layer(name, batch, line)

    assert fit(Module(step, replicated)) == 4
    assert fit(Module(step, replicated_batches)) == 4
    with pytest.raises(ExchangeMismatch, match=f"{name}: a DistributedSampler {DIFFERENT}"):
        fit(Module(step, ordinary))


@pytest.mark.slow
@pytest.mark.ranks(2)
@pytest.mark.parametrize("is_compiled", [False, True])
def test_forgotten_validation_sampler(is_compiled):
    def wrap(layer):
        return torch.compile(layer, backend="aot_eager") if is_compiled else layer

    def step(batch, line):
        return check_layer("halo_exchange", batch, line, wrap)

    module = Module(step, replicated, validate=ordinary)
    with pytest.raises(Exception, match=DIFFERENT):  # Dynamo wraps our error in its own.
        fit(module)
    assert module.num_steps == 3


@pytest.mark.slow
@pytest.mark.ranks(2)
@pytest.mark.parametrize("name", LAYERS)
def test_compiled_graph_that_runs_with_another_loader(name):
    fabric = make_runtime("Fabric")
    line = Exchange(LINE, FabricAdapter(fabric))
    fabric.launch()
    compiled = torch.compile(LAYERS[name][0], backend="aot_eager")
    check_layer(name, SAMPLES[:2], line, lambda _: compiled)
    loader = fabric.setup_dataloaders(ordinary(line))
    with pytest.raises(ExchangeMismatch, match=DIFFERENT):
        check_layer(name, next(iter(loader)), line, lambda _: compiled)
    line.check_samples = False
    check_layer(name, SAMPLES[:2], line, lambda _: compiled)


class Prefetcher:
    def __init__(self, loader):
        self._loader = loader

    def __iter__(self):
        return iter(self._loader)


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_our_samplers_behind_a_wrapper():
    def make_module(replicate):
        def loader(line):
            options = {"batch_size": 2, "replicate": replicate, "shuffle": False}
            return DataLoader(SAMPLES, batch_sampler=global_batch_sampler(SAMPLES, line, **options))

        module = Module(partial(check_layer, "halo_exchange"), lambda x: Prefetcher(loader(x)))
        module.predict_dataloader = lambda: loader(module.line)
        module.predict_step = module.training_step
        return module

    right, wrong = make_module("x"), make_module(())
    assert fit(right) == 4
    assert len(make_runtime("Trainer").predict(right)) == 2
    with pytest.raises(ExchangeMismatch, match=DIFFERENT):
        make_runtime("Trainer").predict(wrong)


@pytest.mark.slow
@pytest.mark.ranks(2)
def test_shuffling_without_a_distributed_sampler():
    def step(batch, line):
        return check_layer("halo_exchange", batch, line)

    def shuffled(generator):
        return lambda _: DataLoader(SAMPLES, shuffle=True, generator=generator)

    assert fit(Module(step, ordinary), use_distributed_sampler=False) == 4
    seeded = shuffled(torch.Generator().manual_seed(0))
    assert fit(Module(step, seeded, ordinary), use_distributed_sampler=False) == 6
    with pytest.raises(ExchangeMismatch, match=f"a RandomSampler {DIFFERENT}"):
        fit(Module(step, shuffled(None), ordinary), use_distributed_sampler=False)


@pytest.mark.slow
@pytest.mark.ranks(2)
@pytest.mark.parametrize("items", ["step numbers", "tiles"])
def test_way_out(items):
    def step(batch, line):
        if items == "step numbers":
            return check_layer("halo_exchange", SAMPLES, line)
        field = SAMPLES[(module.num_steps - 1) % 4][None]
        expected = LAYERS["halo_exchange"][1](field).chunk(2, dim=1)[line.rank]
        torch.testing.assert_close(halo(batch, line), expected)
        return expected

    dataset = range(8) if items == "step numbers" else SAMPLES.view(8, 6, 2)
    loader = DataLoader(dataset, sampler=DistributedSampler(dataset, shuffle=False))
    module = Module(step, lambda _: loader)
    module.line.check_samples = False
    assert fit(module) == 8


@pytest.mark.ranks(2)
def test_exchange_that_runs_alone():
    class WithLoader(RawDDPAdapter):
        def loaders(self):
            return [loader]

    loader = DataLoader(SAMPLES, shuffle=True)
    line = Exchange(LINE, WithLoader(alone=True))
    for batch in loader:
        check_layer("halo_exchange", batch, line)


def test_way_out_is_copied_with_the_exchange():
    line = Exchange(LINE, RawDDPAdapter())
    line.check_samples = False
    assert not copy.deepcopy(line).check_samples
    assert not pickle.loads(pickle.dumps(line)).check_samples


@pytest.mark.sample("ranks=2-halo_exchange")
@pytest.mark.ranks(2)
@pytest.mark.parametrize("name", LAYERS)
def test_fabrics_default_sampler(name):
    fabric = make_runtime("Fabric")
    line = Exchange(LINE, FabricAdapter(fabric))
    fabric.launch()
    for make_loader in (replicated, replicated_batches):
        for batch in fabric.setup_dataloaders(make_loader(line)):
            check_layer(name, batch, line)

    loader = fabric.setup_dataloaders(ordinary(line))
    with pytest.raises(ExchangeMismatch, match=f"{name}: a DistributedSampler {DIFFERENT}"):
        check_layer(name, next(iter(loader)), line)
    loader = fabric.setup_dataloaders(replicated(line))  # The old loader no longer counts.
    check_layer(name, next(iter(loader)), line)


def hints_first_sentence(loader, line):
    with pytest.raises(ExchangeMismatch, match=DIFFERENT) as caught:
        halo(next(iter(loader)), line)
    hint = str(caught.value).partition("). ")[2]
    assert len(hint.split()) <= 60
    return hint.partition(". ")[0]


def halos_of_epoch(loader, line):
    gc.collect()  # The error's traceback keeps the wrong loader alive, so it would still count.
    return torch.cat([line.all_gather(halo(tile, line), dim=1) for tile in loader])


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=60)
@pytest.mark.parametrize("shuffle", [False, True])
def test_hint_for_a_dataset_of_tiles_on_each_rank(shuffle, rank):
    def loader(dataset):
        return DataLoader(dataset, 3, shuffle, generator=torch.Generator().manual_seed(0))

    fabric = make_runtime("Fabric")
    line = Exchange(LINE, FabricAdapter(fabric))
    fabric.launch()
    torch.manual_seed(rank)
    tiles = SAMPLES.chunk(3, dim=1)[rank]
    hint = hints_first_sentence(fabric.setup_dataloaders(DataLoader(tiles, 3, shuffle)), line)
    assert "its own dataset of pieces, keep their order the same (use_distributed_sampler=F" in hint
    assert "check_samples" not in hint

    fixed = fabric.setup_dataloaders(loader(tiles), use_distributed_sampler=False)
    single_process = loader(SAMPLES)
    for _ in range(2):
        expected = LAYERS["halo_exchange"][1](torch.cat(list(single_process)))
        torch.testing.assert_close(halos_of_epoch(fixed, line), expected)


class RandomFlips:
    def __len__(self):
        return 4 * len(SAMPLES)

    def __getitem__(self, index):
        sample = SAMPLES[index % len(SAMPLES)]
        return sample.flip(0) if torch.rand(()) < 0.5 else sample


@pytest.mark.slow
@pytest.mark.ranks(3, timeout=60)
def test_hint_for_random_flips_that_are_seeded_by_rank(rank):
    def loader(line):
        sampler = global_batch_sampler(
            RandomFlips(), line, batch_size=3, shuffle=False, replicate="x"
        )
        return DataLoader(SeededDataset(RandomFlips()), batch_sampler=sampler)

    (batches,) = simulate(1, lambda adapter: list(loader(Exchange(LINE, adapter))))
    fabric = make_runtime("Fabric")
    line = Exchange(LINE, FabricAdapter(fabric))
    fabric.launch()
    torch.manual_seed(rank)
    hint = hints_first_sentence(fabric.setup_dataloaders(DataLoader(RandomFlips(), 3)), line)
    assert "load them with DataLoader(SeededDataset(dataset), batch_sampler=global_batch_s" in hint

    tiles = (batch.chunk(3, dim=1)[rank] for batch in fabric.setup_dataloaders(loader(line)))
    expected = LAYERS["halo_exchange"][1](torch.cat(batches))
    torch.testing.assert_close(halos_of_epoch(tiles, line), expected)


@pytest.mark.parametrize("name", LAYERS)
@pytest.mark.parametrize("is_global", [False, True])
def test_wrong_axis_in_a_custom_loop(name, is_global):
    def program(adapter, replicate):
        grid = Exchange(Mesh((2, 3), axes=("data", "x")), adapter)
        if is_global:
            sampler = global_batch_sampler(SAMPLES, grid, batch_size=4, replicate=replicate)
            loader = DataLoader(SAMPLES, batch_sampler=sampler)
        else:
            sampler = distributed_sampler(SAMPLES, grid, replicate=replicate)
            loader = DataLoader(SAMPLES, sampler=sampler)
        for batch in loader:
            tile = grid.local_slices(batch.shape, {1: "x"})
            x = batch[tile]
            if name == "halo_exchange":
                result = halo(x, grid)
            elif name == "ring_attention":
                result = ring_attention(*[x[:, None]] * 3, grid, axis="x")[:, 0]
            else:
                total = x.sum(1, keepdim=True)
                result = x.cumsum(1) + scan_states(torch.ones_like(total), total, grid, axis="x")
            torch.testing.assert_close(result, LAYERS[name][1](batch)[tile])

    simulate(6, program, "x")
    simulate(6, program, ("data", "x"))
    with pytest.raises(ExchangeMismatch, match=DIFFERENT):
        simulate(6, program, "data")


@pytest.mark.slow
@pytest.mark.ranks(4)
def test_exchange_on_a_subgroup(rank):
    rows = [dist.new_group([0, 1]), dist.new_group([2, 3])]
    fabric = make_runtime("Fabric")
    fabric.launch()
    grid = Exchange(Mesh((2, 2), axes=("y", "x")), FabricAdapter(fabric))
    line = Exchange(LINE, FabricAdapter(fabric, group=rows[rank // 2]))

    loader = fabric.setup_dataloaders(replicated(grid))
    check_layer("halo_exchange", next(iter(loader)), line)
    sampler = DistributedSampler(SAMPLES, num_replicas=2, rank=rank // 2)
    loader = fabric.setup_dataloaders(DataLoader(SAMPLES, sampler=sampler))
    check_layer("halo_exchange", next(iter(loader)), line)
    sampler = distributed_sampler(SAMPLES, grid, replicate="y")
    loader = fabric.setup_dataloaders(DataLoader(SAMPLES, sampler=sampler))
    with pytest.raises(ExchangeMismatch, match=DIFFERENT):
        check_layer("halo_exchange", next(iter(loader)), line)


# ---- ranks that split a batch --------------------------------------------------------------------

LOSSES = pytest.mark.parametrize("kind", [SigLipLoss, ClipLoss])
REPEATED = "every pair would count once per rank"


def features(batch):
    return normalize(batch[:, 0], dim=1), normalize(batch[:, 1], dim=1)


def in_one_process(kind, batch):
    return simulate(1, lambda _: kind()(*features(batch), 10.0))[0]


EXPECTED = {kind: in_one_process(kind, SAMPLES) for kind in (SigLipLoss, ClipLoss)}


def check_loss(loss, batch, exchange):
    value = loss(*features(batch), 10.0)
    torch.testing.assert_close(exchange.all_reduce(value, op="mean"), EXPECTED[type(loss)])
    return value


@LOSSES
@pytest.mark.parametrize("is_global", [False, True])
def test_loss_along_a_replicated_axis(kind, is_global):
    def program(adapter):
        grid = Exchange(Mesh((2, 3), axes=("data", "x")), adapter)
        if is_global:
            sampler = global_batch_sampler(SAMPLES, grid, batch_size=4, replicate="x")
            (batch,) = DataLoader(SAMPLES, batch_sampler=sampler)
        else:
            sampler = distributed_sampler(SAMPLES, grid, replicate="x")
            (batch,) = DataLoader(SAMPLES, 2, sampler=sampler)
        _unrelated = distributed_sampler(SAMPLES, grid, replicate=())
        for loss in (kind(grid, axis="x"), kind()):
            with pytest.raises(ArgumentError, match=f"{REPEATED}.*data-parallel axis="):
                loss(*features(batch), 10.0)
        check_loss(kind(grid, axis="data"), batch, grid)

        loss = kind()
        if not is_global:  # Without a framework, we can't see the DataLoader's batch size.
            loss.check_samples = False
        check_loss(loss, batch.tensor_split(3)[grid.rank % 3], grid)

    simulate(6, program)


def test_every_rank_raises_if_the_replicas_have_uneven_batches():
    def program(adapter):
        grid = Exchange(Mesh((2, 2), axes=("data", "x")), adapter)
        sampler = global_batch_sampler(SAMPLES[:3], grid, batch_size=3, replicate="x")
        (batch,) = DataLoader(SAMPLES, batch_sampler=sampler)
        with pytest.raises(ArgumentError, match=REPEATED):
            ClipLoss()(*features(batch), 10.0)

    simulate(4, program)


@pytest.mark.slow
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("has_exchange", [False, True])
def test_loss_under_a_trainer(has_exchange):
    def whole_dataset(line):
        return DataLoader(SAMPLES, 64, sampler=distributed_sampler(SAMPLES, line, replicate="x"))

    def run(select):
        def step(batch, line):
            return check_loss(SigLipLoss(line if has_exchange else None), select(batch, line), line)

        return fit(Module(step, whole_dataset))

    assert run(lambda batch, line: batch.tensor_split(line.size)[line.rank]) == 2
    with pytest.raises(ArgumentError, match=REPEATED):
        run(lambda batch, _: batch)


@LOSSES
@pytest.mark.parametrize("requires_grad", [False, True])
def test_loss_of_gathered_features(kind, requires_grad):
    def program(adapter):
        line = Exchange(LINE, adapter)
        batch = SAMPLES.clone().requires_grad_(requires_grad).tensor_split(3)[line.rank]
        local = features(batch)
        gathered = line.all_gather(local)
        for pair in (gathered, [functional.all_gather(x, shapes="discover") for x in local]):
            with pytest.raises(ArgumentError, match=f"{REPEATED}.*this rank's own features"):
                kind(line)(*pair, 10.0)
        check_loss(kind(line), batch, line)

        rows = [x[line.rank :: 3] for x in gathered]  # Dealing the pairs out again is fine.
        value = line.all_reduce(kind(line)(*rows, 10.0), op="mean")
        torch.testing.assert_close(value, EXPECTED[kind])

    simulate(3, program)


@LOSSES
def test_features_gathered_along_another_axis(kind):
    def program(adapter):
        grid = Exchange(Mesh((2, 2), axes=("data", "x")), adapter)
        gathered = grid.all_gather(features(SAMPLES[grid.rank, None]), axis="x")
        value = kind(grid, axis="data")(*gathered, 10.0)
        torch.testing.assert_close(grid.all_reduce(value, op="mean"), EXPECTED[kind])

    simulate(4, program)
