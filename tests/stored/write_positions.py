"""Writes a sampler's positions: ``python -m tests.stored.write_positions tests/stored/FILE.pt``.

These files have no tensors, so any supported version can write them. Never rewrite one.

- ``positions_1.pt`` was written by commit 31f6c7b4, with this script copied into its checkout. Its
  pickles store the position in five attributes.
- ``positions_2.pt`` is the first file whose pickles store it as a single object.
"""

from __future__ import annotations

import copy
import sys

import torch
from lightning.fabric import Fabric
from torchdata.stateful_dataloader import StatefulDataLoader

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring, global_batch_sampler


def make_loader(**options):
    ring = Exchange(Ring(), RawDDPAdapter(alone=True))
    sampler = global_batch_sampler(range(11), ring, batch_size=4, replicate=())
    return StatefulDataLoader(range(11), batch_sampler=sampler, collate_fn=list, **options)


def record_run(**options):
    """Return the batches of three epochs, and each state with the number of batches before it."""
    loader = make_loader(**options)
    wrapped = Fabric(accelerator="cpu").setup_dataloaders(loader)
    batches, states = [], []
    for _ in range(3):
        for batch in wrapped:
            batches.append(batch)
            states.append((len(batches), copy.deepcopy(loader.state_dict())))
        states.append((len(batches), copy.deepcopy(loader.state_dict())))
    return batches, states


if __name__ == "__main__":
    batches, states = record_run()
    _, with_workers = record_run(num_workers=1, snapshot_every_n_steps=2)
    samplers = {name: make_loader().batch_sampler for name in ("chosen", "resumed", "both")}
    _, fourth = states[4]
    for name in ("resumed", "both"):
        samplers[name].resume_from(fourth)
    for name in ("chosen", "both"):
        samplers[name].set_epoch(1)
    contents = {"batches": batches, "states": states, "with_workers": with_workers}
    torch.save({**contents, "samplers": samplers}, sys.argv[1])
