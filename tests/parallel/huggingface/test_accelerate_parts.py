"""Accelerate would restore the part of rank 0 on every rank, so rank-local parts are refused."""

from __future__ import annotations

import os

import pytest
import torch

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, rank_local
from collectives.errors import CheckpointError, ContextError
from collectives.parallel import HFTrainerAdapter
from collectives.testing import simulate

accelerate = pytest.importorskip("accelerate")
safetensors = pytest.importorskip("safetensors.torch")


def marked_model(adapter: Adapter) -> torch.nn.Linear:
    model = torch.nn.Linear(1, 1)
    torch.nn.init.constant_(model.weight, adapter.rank)
    rank_local(model, Exchange(Ring, adapter), "weight", samples="own")
    return model


@pytest.mark.ranks(2)
def test_parts_are_refused_under_an_accelerator_of_several_processes(rank: int) -> None:
    os.environ.update(RANK="0", LOCAL_RANK="-1", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    accelerate.Accelerator(cpu=True)
    marked_model(RawDDPAdapter())

    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    marked_model(RawDDPAdapter())  # Importing Accelerate is harmless.

    accelerator = accelerate.Accelerator(cpu=True)
    marked_model(RawDDPAdapter(alone=True))
    with pytest.raises(ContextError, match="rank_local: this job has an Accelerator"):
        marked_model(RawDDPAdapter())
    with pytest.raises(ContextError, match="rank_local: HFTrainerAdapter does not accept"):
        marked_model(HFTrainerAdapter(accelerator))


def test_the_documented_limit_of_safetensors() -> None:
    first, _ = simulate(2, lambda adapter: marked_model(adapter).state_dict())

    def program(adapter: Adapter) -> float:
        model = marked_model(adapter)
        if adapter.rank == 1:
            with pytest.raises(CheckpointError, match="the weights are part 0 of 2"):
                model.load_state_dict(first)
        model.load_state_dict(safetensors.load(safetensors.save(first)))
        return model.weight.item()

    assert simulate(2, program) == [0, 0]
