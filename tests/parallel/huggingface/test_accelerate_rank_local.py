"""Rank-local parameters are rejected, since Accelerate would restore rank 0's on every rank."""

from __future__ import annotations

import os

import pytest
import torch

from adapters.raw_ddp import RawDDPAdapter
from collectives import Adapter, Exchange, Ring, rank_local
from collectives.errors import ContextError
from collectives.parallel import HFTrainerAdapter

accelerate = pytest.importorskip("accelerate")


def rank_local_model(adapter: Adapter) -> torch.nn.Linear:
    model = torch.nn.Linear(1, 1)
    torch.nn.init.constant_(model.weight, adapter.rank)
    rank_local(model, Exchange(Ring, adapter), "weight", samples="own")
    return model


@pytest.mark.ranks(2)
def test_rank_local_is_rejected_under_a_multi_process_accelerator(rank: int) -> None:
    os.environ.update(RANK="0", LOCAL_RANK="-1", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    accelerate.Accelerator(cpu=True)
    rank_local_model(RawDDPAdapter())

    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    rank_local_model(RawDDPAdapter())  # Importing Accelerate is harmless.

    accelerator = accelerate.Accelerator(cpu=True)
    rank_local_model(RawDDPAdapter(alone=True))
    with pytest.raises(ContextError, match="rank_local: this job uses an Accelerator"):
        rank_local_model(RawDDPAdapter())
    with pytest.raises(ContextError, match="rank_local: HFTrainerAdapter doesn't support"):
        rank_local_model(HFTrainerAdapter(accelerator))
