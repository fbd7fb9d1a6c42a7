"""Checks what ``docs/alternatives.md`` says about ``TORCH_DISTRIBUTED_DEBUG=DETAIL``."""

from __future__ import annotations

import os
from typing import Any
from unittest.mock import patch

import pytest
import torch.distributed as dist
from torch.utils.data import DataLoader

from tests.support import accelerator
from tests.support.comparison_table import CASES, Call, Model, copied_exchange, lightning_gather
from tests.support.lightning_runners import make_runtime

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore"),  # torch deprecates the function that Lightning calls.
]
HEALTHY_ROW, *FAULTY_ROWS = CASES


def train_with_switch(row: str, call: Call, rank: int) -> str:
    """Run a cell of the table over NCCL, and return this rank's outcome."""
    os.environ["TORCH_DISTRIBUTED_DEBUG"] = "DETAIL"
    # torch has read the variable before the fork.
    dist.set_debug_level_from_env()  # type: ignore[attr-defined]
    accelerator.init_process_group(timeout=20)
    model = Model(CASES[row], call)
    batches: Any = [CASES[row].batch(rank)] * 2
    trainer = make_runtime("Trainer", accelerator="cuda", max_epochs=1)
    # The switch also logs a hash of each pickled object, which the emulator cannot compute.
    with patch("torch._C._distributed_c10d._hash_tensors"):
        trainer.fit(model, DataLoader(batches, batch_size=None))
    return model.outcome


@accelerator.ranks(2, group=False)
def test_healthy_gather_works(rank: int) -> None:
    assert train_with_switch(HEALTHY_ROW, lightning_gather, rank) == "Works"


@pytest.mark.parametrize("row", FAULTY_ROWS)
@accelerator.ranks(2, group=False)
def test_faulty_gather_raises(row: str, rank: int) -> None:
    with pytest.raises(RuntimeError, match="Detected mismatch between collectives"):
        train_with_switch(row, lightning_gather, rank)


@accelerator.ranks(2, group=False)
def test_sends_are_not_checked(rank: int) -> None:
    outcome = train_with_switch("One rank sends fp16, the other bf16", copied_exchange, rank)
    if rank == 0:  # Rank 1 receives 2.0, which has the same bits in both dtypes.
        assert outcome == "Silently returns wrong values"
