"""A job with augmentations, a weighted sampler and workers, which stops and then resumes.

As a script: ``python -m tests.support.noisy_job RUNTIME FOLDER RANKS WORKERS HAS_DROPOUT STOP``.
It starts its own ranks, unless the runtime is DDP, which needs torchrun.
"""

import multiprocessing
import random
import sys
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from lightning import Fabric, LightningModule, Trainer
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, WeightedRandomSampler, default_collate
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.fabric import FabricAdapter
from adapters.lightning import LightningAdapter
from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Mesh, SeededDataset, global_batch_sampler
from collectives.nn import global_mean

EPOCHS = 3
STOP = 6  # An epoch has batches of 13, 13, 13 and 6, so this is in the middle of the second one.
LENGTH = 45


class Job(NamedTuple):
    workers: int = 0
    has_dropout: bool = False  # Also adds a random collate_fn.
    copies: int = 1  # The number of ranks that get the same samples.
    stop: int = STOP


class Augmented:
    def __len__(self):
        return LENGTH

    def __getitem__(self, index):
        noise = torch.tensor([np.random.rand(), random.random()], dtype=torch.float64)
        return index / LENGTH + noise + torch.randn(2, dtype=torch.float64)


def mix_up(samples):
    x = default_collate(samples)
    return x.lerp(x[torch.randperm(len(x))], np.random.rand() * random.random())


class Net(nn.Sequential):
    """Returns each sample's loss."""

    def __init__(self, job):
        torch.manual_seed(0)
        dropout = nn.Dropout(0.5 * job.has_dropout)
        super().__init__(nn.Linear(2, 8), nn.Tanh(), dropout, nn.Linear(8, 2))
        self.double()

    def forward(self, x):
        return (super().forward(x) - x.sin()).square().sum(1)

    def optimizer(self):
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)

    def weights(self):
        return nn.utils.parameters_to_vector(self.parameters()).detach().cpu()


def make_exchange(job, adapter):
    return Exchange(Mesh((-1, job.copies), axes=("data", "copies")), adapter)


def make_sampler(exchange):
    order = WeightedRandomSampler(range(1, 1 + LENGTH), LENGTH)
    return global_batch_sampler(order, exchange, batch_size=13, replicate="copies")


def make_loader(job, sampler):
    collate_fn = mix_up if job.has_dropout else None
    if job.has_dropout and not job.workers:
        collate_fn = SeededDataset.seeded_collate(mix_up)
    options = {"collate_fn": collate_fn, "num_workers": job.workers}
    return StatefulDataLoader(SeededDataset(Augmented()), batch_sampler=sampler, **options)


def single_process():
    """Train without stopping, in plain PyTorch. We only use the library for the data."""
    sampler = make_sampler(make_exchange(Job(), RawDDPAdapter(alone=True)))
    net = Net(Job())
    optimizer = net.optimizer()
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for x in DataLoader(SeededDataset(Augmented()), batch_sampler=sampler):
            optimizer.zero_grad()
            net(x).mean().backward()
            optimizer.step()
    return net.weights()


# ---- one run, which stops if there's no checkpoint and resumes otherwise -------------------------


class Module(LightningModule):
    def __init__(self, job):
        super().__init__()
        self.job = job
        self.net = Net(job)
        self.exchange = make_exchange(job, LightningAdapter(self))
        self.sampler = make_sampler(self.exchange)

    def train_dataloader(self):
        return make_loader(self.job, self.sampler)

    def on_train_batch_start(self, _batch, batch_idx):
        torch.manual_seed(hash((0, self.current_epoch, batch_idx, self.sampler.rank)))

    def training_step(self, x):
        return global_mean(self.net(x), self.exchange, axis="data")

    def configure_optimizers(self):
        return self.net.optimizer()


def under_trainer(job, path, **options):
    module = Module(job)
    is_resumed = path.exists()
    trainer = Trainer(
        max_epochs=EPOCHS, max_steps=-1 if is_resumed else job.stop, barebones=True, **options
    )
    trainer.fit(module, ckpt_path=path if is_resumed else None)
    if not is_resumed:
        trainer.save_checkpoint(path)
    return module.net.weights()


def custom_loop(job, exchange, sampler, loader, state, backward):
    """Train until the stop or the end."""
    while state["epoch"] < EPOCHS:
        if isinstance(loader, DataLoader):  # Fabric's wrapper does this for us.
            sampler.set_epoch(state["epoch"])
        for x in loader:
            torch.manual_seed(hash((0, state["step"], sampler.rank)))
            state["optimizer"].zero_grad()
            losses = state["model"](x.to(exchange.device))
            backward(exchange.join(global_mean(losses, exchange, axis="data")))
            state["optimizer"].step()
            state["step"] += 1
            if state["step"] == job.stop:
                return
        state["epoch"] += 1


def under_fabric(job, path, **options):
    fabric = Fabric(**options)
    fabric.launch()
    net = Net(job)
    exchange = make_exchange(job, FabricAdapter(fabric))
    sampler = make_sampler(exchange)
    model, optimizer = fabric.setup(net, net.optimizer())
    loader = fabric.setup_dataloaders(make_loader(job, sampler))
    state = {"model": model, "optimizer": optimizer, "epoch": 0, "step": 0}
    is_resumed = path.exists()
    if is_resumed:
        sampler.resume_from(fabric.load(path, state)["loader"])
    custom_loop(job, exchange, sampler, loader, state, fabric.backward)
    if not is_resumed:
        fabric.save(path, {**state, "loader": loader})
    return net.weights()


def under_ddp(job, path, accelerator, **_):
    exchange = make_exchange(job, RawDDPAdapter(device=accelerator))
    sampler = make_sampler(exchange)
    loader = make_loader(job, sampler)
    net = Net(job).to(exchange.device)
    objects = {"model": DistributedDataParallel(net), "optimizer": net.optimizer()}
    state = {**objects, "epoch": 0, "step": 0}
    is_resumed = path.exists()
    if is_resumed:
        saved = torch.load(path)
        for name, value in objects.items():
            value.load_state_dict(saved[name])
        state |= {"epoch": saved["epoch"], "step": saved["step"]}
        sampler.resume_from(saved["loader"])
    custom_loop(job, exchange, sampler, loader, state, torch.Tensor.backward)
    if not is_resumed and exchange.rank == 0:
        states = {name: x.state_dict() for name, x in {**objects, "loader": loader}.items()}
        torch.save(state | states, path)
    torch.distributed.barrier()
    return net.weights()


RUNTIMES = {"Trainer": under_trainer, "Fabric": under_fabric, "DDP": under_ddp}


def main(runtime, folder, ranks, workers, has_dropout, stop):
    job = Job(int(workers), has_dropout == "True", stop=int(stop))
    options = {"accelerator": "cpu", "devices": int(ranks), "strategy": "ddp"}
    weights = RUNTIMES[runtime](job, Path(folder, "stop.ckpt"), **options)
    if torch.distributed.get_rank() == 0:
        torch.save(weights, Path(folder, "weights.pt"))


if __name__ == "__main__":
    # Python only preloads a script that was started by its path. This saves each worker's imports.
    multiprocessing.set_forkserver_preload([__spec__.name])
    if sys.argv[1] == "DDP":
        with RawDDPAdapter(device="cpu"):
            main(*sys.argv[1:])
    else:
        main(*sys.argv[1:])
