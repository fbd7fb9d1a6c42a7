"""A sampler's saved states and pickles resume on the samples that their own version gave."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest
import torch
from lightning.fabric import Fabric

from tests.stored.write_positions import make_loader

pytestmark = [
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),  # torchdata calls it.
    pytest.mark.parametrize("name", ["positions_1.pt", "positions_2.pt"]),
]


def load(name):
    return torch.load(Path(__file__).with_name(name), weights_only=False)


@pytest.mark.parametrize(
    ("states", "method"),
    [("states", "load_state_dict"), ("states", "resume_from"), ("with_workers", "resume_from")],
)
def test_every_state_resumes(name, states, method):
    stored = load(name)
    for done, state in stored[states]:
        loader = make_loader()
        getattr(loader.batch_sampler if method == "resume_from" else loader, method)(state)
        epochs = itertools.repeat(Fabric(accelerator="cpu").setup_dataloaders(loader), 4)
        expected = stored["batches"][done:]
        assert list(itertools.chain.from_iterable(epochs))[: len(expected)] == expected


def test_pickled_samplers_keep_their_position(name):
    stored = load(name)
    batches = {kind: list(sampler) for kind, sampler in stored["samplers"].items()}
    second_epoch = stored["batches"][3:6]
    assert batches == {
        "chosen": second_epoch,
        "resumed": second_epoch[1:],
        "both": second_epoch[1:],
    }
