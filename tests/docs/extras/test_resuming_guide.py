"""Compares the recipes in "Resuming on any number of ranks" with an uninterrupted run."""

import re
import shutil
import textwrap
from functools import partial
from importlib.metadata import version
from pathlib import Path

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from pytorch_metric_learning.samplers import MPerClassSampler
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.fabric import FabricAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, SeededDataset, global_batch_sampler
from collectives.nn import ClipLoss, global_mean
from examples import resume
from tests.support import docs
from tests.support.lightning_runners import make_runtime
from tests.support.resume_job import make_trainer

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

PAGE = "docs/howto/resuming.md"
DATASET = resume.JitteredPoints(55)
KEEPS_BUCKETS = "ddp_find_unused_parameters_true"  # Three ranks need this to match bit for bit.


def weights_of(net):
    return torch.nn.utils.parameters_to_vector(net.parameters())


def single_process(dataset=DATASET):
    net = make_module().net
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    ring = Exchange(Ring, RawDDPAdapter(alone=True))
    sampler = global_batch_sampler(dataset, ring, batch_size=16, replicate=())
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for x in DataLoader(SeededDataset(dataset), batch_sampler=sampler):
            optimizer.zero_grad()
            (net(x) - x.sin()).square().mean().backward()
            optimizer.step()
    return net


def recipe(section, name):
    """Return a function from one of the page's sections."""
    text = docs.sections(PAGE)[section]
    (code,) = [x.partition("```")[0] for x in text.split("```python\n")[1:] if f"def {name}(" in x]
    names = {"SEED": 0, "SAVE_EVERY": 1}
    namespace = {**vars(resume), **names}
    exec(code, namespace)
    return namespace[name]


def make_module(*bases, dropout=0, **methods):
    torch.manual_seed(0)
    return type("Module", (*bases, resume.Regression), methods)(dropout)


@pytest.fixture
def in_checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("examples").symlink_to(docs.ROOT / "examples")


def run_script(lines):
    shutil.rmtree("checkpoints", ignore_errors=True)
    for line in lines:
        docs.run_command(line)
    return torch.load("checkpoints/epoch=2-step=12.ckpt")["state_dict"]


@pytest.mark.slow
@pytest.mark.usefixtures("in_checkout")
def test_script_on_other_ranks():
    weights = run_script(dict(docs.blocks(PAGE))["console"].splitlines())
    torch.testing.assert_close(weights, single_process().state_dict(prefix="net."))


@pytest.mark.slow
@pytest.mark.usefixtures("in_checkout")
def test_script_with_dropout():
    lines = textwrap.dedent(resume.__doc__.split("\n\n")[2]).splitlines()
    expected = run_script(["python examples/resume.py fit --trainer.devices=2"])
    torch.testing.assert_close(run_script(lines), expected, rtol=0, atol=0)


def test_dropout(tmp_path):
    def fit(hook, path=None, **options):
        module = make_module(dropout=0.5, on_train_batch_start=hook)
        trainer = make_trainer(max_epochs=3, **options)
        trainer.fit(module, ckpt_path=path)
        trainer.save_checkpoint(tmp_path / "last.ckpt")
        return weights_of(module)

    seed_step = recipe("dropout", "on_train_batch_start")
    for hook in (seed_step, lambda *_: None):
        expected = fit(hook)
        fit(hook, max_steps=6)
        assert fit(hook, tmp_path / "last.ckpt").equal(expected) == (hook is seed_step)


@pytest.mark.skipif(
    version("pytorch-metric-learning").startswith("2."), reason="Version 2 doesn't yield batches."
)
def test_sampler_from_another_library():
    def batches_in(order, epochs):
        ring = Exchange(Ring, RawDDPAdapter(alone=True))
        sampler = global_batch_sampler(order, ring, batch_size=None, replicate=())
        for epoch in epochs:
            sampler.set_epoch(epoch)
            yield list(sampler)

    def make_order(_epoch):
        return MPerClassSampler(torch.arange(40) % 5, m=4, batch_size=8)

    first, second = batches_in(make_order, [0, 1])
    assert first != second
    assert list(batches_in(make_order, [1])) == [second]
    assert all(len({i % 5 for i in batch}) == 2 for batch in second)


@pytest.mark.ranks(2)
def test_trading_batch_size_for_accumulation(tmp_path):
    def training_step(self, x):
        errors = self.net(x) - x.sin()
        scale = self.ring.all_reduce(len(x)) / self.sampler.batch_size
        return global_mean(errors.square().flatten(), self.ring) * scale

    def fit(batch_size, path=None, **options):
        module = make_module(training_step=training_step)
        module.sampler = global_batch_sampler(
            DATASET, module.ring, batch_size=batch_size, replicate=()
        )
        options |= {"accumulate_grad_batches": 16 // batch_size, "precision": "64-true"}
        trainer = make_runtime("Trainer", max_epochs=3, use_distributed_sampler=True, **options)
        trainer.fit(module.double(), ckpt_path=path)
        trainer.save_checkpoint(tmp_path / "last.ckpt")
        return weights_of(module)

    expected = fit(16)
    fit(16, max_steps=6)
    torch.testing.assert_close(fit(4, tmp_path / "last.ckpt"), expected, rtol=0, atol=1e-12)


# ---- what Lightning doesn't restore --------------------------------------------------------------

GAPS = "what-lightning-doesnt-restore"


class Drifting(resume.JitteredPoints):
    epoch = 0

    def __getitem__(self, index):
        return super().__getitem__(index) + self.epoch


class WithEverything:
    """Has each kind of state that Lightning can lose."""

    def __init__(self, dropout):
        super().__init__(dropout)
        self.dataset = Drifting(55)
        self.register_buffer("average", torch.zeros(1))
        self.register_buffer("totals", torch.zeros(2))
        self.register_buffer("epoch_means", torch.zeros(3))

    def training_step(self, x, batch_idx):
        losses = (self.net(x) - x.sin()).square().flatten()
        self.log_epoch_mean(losses, batch_idx)
        return global_mean(losses, self.ring)

    def on_train_batch_end(self, *_):
        self.average.lerp_(self.net[-1].bias.detach(), 0.5)

    def on_train_epoch_end(self):
        self.epoch_means[self.current_epoch] = self.trainer.callback_metrics["train_loss"]

    def val_dataloader(self):
        return DataLoader(range(2))

    def validation_step(self, _):
        self.log("val_loss", 1.0)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.02)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "val_loss"}


@pytest.mark.sample("ranks=1-batch_start")
@pytest.mark.parametrize("moment", ["batch_start", "epoch_end"])
@pytest.mark.ranks(1, 3, timeout=120)
def test_recipes_for_what_lightning_doesnt_restore(moment, rank, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = ["lr_scheduler_step", "on_validation_epoch_end", "train_dataloader", "log_epoch_mean"]
    methods = {name: recipe(GAPS, name) for name in names}

    def save_every_batch(self, batch, batch_idx):
        recipe(GAPS, "on_train_batch_start")(self, batch, batch_idx)
        if self.global_step == 0:  # A run that forgot ckpt_path must not overwrite it right away.
            assert not Path("last.ckpt").exists()
        elif rank == 0:
            shutil.move("last.ckpt", f"saved-{self.global_step}.ckpt")

    def fit(path=None, saver=None, **hooks):
        module = make_module(WithEverything, **methods, **hooks)
        options = {"callbacks": saver, "enable_checkpointing": saver is not None}
        options["strategy"] = KEEPS_BUCKETS
        make_runtime("Trainer", max_epochs=3, reload_dataloaders_every_n_epochs=1, **options).fit(
            module, ckpt_path=path
        )
        assert module.trainer.optimizers[0].param_groups[0]["lr"] == 0.02 / 4
        return module.state_dict()

    if moment == "batch_start":
        expected = fit(on_train_batch_start=save_every_batch)
    else:
        expected = fit(saver=ModelCheckpoint(".", "saved-{step}", None, save_top_k=-1))
    torch.distributed.barrier()
    pattern = "saved-{}.ckpt" if moment == "batch_start" else "saved-step={}.ckpt"
    for step in (4, 6, 7, 8) if moment == "batch_start" else (4, 8):
        torch.testing.assert_close(fit(pattern.format(step)), expected, rtol=0, atol=0)


def test_epoch_mean_is_the_mean_over_samples():
    module = make_module(WithEverything, log_epoch_mean=recipe(GAPS, "log_epoch_mean"))
    logged = []
    module.log = lambda _name, value: logged.append(value.item())
    for batch_idx, losses in [(0, [9.0]), (0, [1.0, 2.0]), (1, [6.0])]:
        module.log_epoch_mean(torch.tensor(losses), batch_idx)
    assert logged == [9, 1.5, 3]


@pytest.mark.ranks(2)
def test_epoch_mean_of_a_contrastive_loss(rank):
    module = make_module(WithEverything, log_epoch_mean=recipe(GAPS, "log_epoch_mean"))
    module.ring = Exchange(Ring, RawDDPAdapter())
    alone = Exchange(Ring, RawDDPAdapter(alone=True))
    guide = (docs.ROOT / "docs/howto/resuming.md").read_text("utf-8")
    (losses,) = re.findall(r"`(.*\.expand\(.*)`", guide)
    logged, expected = [], []
    module.log = lambda _name, value: logged.append(value)
    for batch_idx, sizes in enumerate([[5, 2], [0, 3]]):
        pairs = torch.randn(2, sum(sizes), 4)
        expected += [ClipLoss(alone)(*pairs, logit_scale=1.0)] * sum(sizes)
        images, texts = pairs.split(sizes, dim=1)[rank]
        loss = ClipLoss(module.ring)(images, texts, logit_scale=1.0)
        names = {"self": module, "loss": loss, "images": images}
        module.log_epoch_mean(eval(losses, names), batch_idx)
    torch.testing.assert_close(logged[-1], torch.stack(expected).mean())
    # The totals count each sample once, so they stay right on another number of ranks.
    assert module.totals[1] == len(expected)


# ---- other recipes -------------------------------------------------------------------------------


@pytest.mark.ranks(3)
def test_fewer_samples_than_ranks():
    dataset = resume.JitteredPoints(50)
    section = "fewer-samples-than-ranks"
    module = make_module(training_step=recipe(section, "training_step"))
    sampler = global_batch_sampler(
        dataset, module.ring, batch_size=16, replicate=(), allow_empty=True
    )
    collate_fn = partial(recipe(section, "collate"), dummy=dataset[0])
    loader = DataLoader(SeededDataset(dataset), batch_sampler=sampler, collate_fn=collate_fn)
    module.train_dataloader = lambda: loader
    make_runtime("Trainer", max_epochs=3, use_distributed_sampler=True).fit(module)
    torch.testing.assert_close(weights_of(module), weights_of(single_process(dataset)))


@pytest.mark.ranks(3)
def test_logging():
    dataset = DATASET.points[:23]
    module = make_module(validation_step=recipe("logging-and-evaluation", "validation_step"))
    sampler = global_batch_sampler(dataset, module.ring, batch_size=16, replicate=(), shuffle=False)
    trainer = make_runtime("Trainer", use_distributed_sampler=True)
    (logged,) = trainer.validate(module, DataLoader(dataset, batch_sampler=sampler), verbose=False)
    expected = (module.net(dataset) - dataset.sin()).square().mean()
    assert logged["val_loss"] == pytest.approx(expected.item())


class Regression(torch.nn.Module):
    def __init__(self, ring, dropout):
        super().__init__()
        self.net = make_module(dropout=dropout).net
        self.ring = ring
        self.steps = 0

    def forward(self, x):
        if self.steps == 6 and self.ring.rank == 0:
            shutil.copy("last.ckpt", "stop.ckpt")
        self.steps += 1
        return global_mean((self.net(x) - x.sin()).square().flatten(), self.ring)


@pytest.mark.parametrize("dropout", [0, 0.5])
@pytest.mark.ranks(3)
def test_fabric_loop(dropout, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    fabric = make_runtime("Fabric", strategy=KEEPS_BUCKETS)
    fabric.launch()
    ring = Exchange(Ring, FabricAdapter(fabric))
    results = []
    for path, steps in [(None, 12), ("stop.ckpt", 6)]:
        net = Regression(ring, dropout)
        model, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters(), 0.1, 0.9))
        sampler = global_batch_sampler(DATASET, ring, batch_size=16, replicate=())
        loader = StatefulDataLoader(SeededDataset(DATASET), batch_sampler=sampler)
        recipe("fabric-and-torchrun", "train")(fabric, model, optimizer, loader, ring, path)
        assert net.steps == steps
        results.append(weights_of(net))
    assert results[0].equal(results[1])
    assert torch.allclose(results[0], weights_of(single_process()), atol=1e-5) == (dropout == 0)
