"""Runs the README's Lightning script on many ranks, launched the way srun would launch it."""

from __future__ import annotations

import runpy
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.testing import assert_close

from tests.support.docs import script
from tests.support.hosts import record
from tests.support.large_jobs import RANKS_PER_NODE, in_single_process, nodes_for

pytestmark = pytest.mark.scale

STEPS = 3
BATCH_SIZE = 8


def resized_script(num_nodes: int) -> str:
    """Return the script with only the number of ranks and the size of the dataset changed."""
    samples = STEPS * BATCH_SIZE * RANKS_PER_NODE * num_nodes
    changes = {
        "devices=2": f"devices={RANKS_PER_NODE}, num_nodes={num_nodes}",
        "torch.randn(64, 8)": f"torch.randn({samples}, 8)",
    }
    code = script("README.md", "train_lightning.py")
    for old, new in changes.items():
        assert old in code
        code = code.replace(old, new)
    return code


def run_and_record(path: Path) -> None:
    """Run the script, and record this rank's batches and its initial and final weights."""
    encoders: list[nn.Linear] = []
    batches = []

    def observe(module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if isinstance(module, nn.Linear):
            if not encoders:
                encoders.append(module)
                record(initial=module.state_dict())
            batches.append(inputs[0])

    warnings.resetwarnings()  # Lightning's tips shouldn't be errors.
    torch.manual_seed(0)
    register_module_forward_pre_hook(observe)
    runpy.run_path(str(path), run_name="__main__")
    record(batches=batches, final=encoders[0].state_dict())


def train_in_single_process(ranks: list[dict[str, Any]]) -> dict[str, Tensor]:
    encoder = nn.Linear(8, 4)
    encoder.load_state_dict(ranks[0]["initial"])
    optimizer = torch.optim.SGD(encoder.parameters(), lr=0.1)
    for step in range(STEPS):
        x = encoder(torch.stack([rank["batches"][step] for rank in ranks]))
        neighbors = x.roll(1, dims=0) + x.roll(-1, dims=0)
        optimizer.zero_grad()
        (x * neighbors).square().mean().backward()
        optimizer.step()
    return encoder.state_dict()


# Lightning needs the same number of ranks on every node, so this uses 40 ranks instead of 33.
@pytest.mark.parametrize("world_size", [8, 40])
def test_lightning_script_matches_a_single_process(world_size: int, tmp_path: Path) -> None:
    with nodes_for(world_size) as cluster:
        path = tmp_path / "train_lightning.py"
        path.write_text(resized_script(cluster.size))
        job = cluster.ranks(
            partial(run_and_record, path), RANKS_PER_NODE, slurm=True, quick_exit=True
        )
        job.check()
        ranks = job.records()
    expected = in_single_process(partial(train_in_single_process, ranks))
    for rank in ranks:
        assert len(rank["batches"]) == STEPS
        assert_close(rank["final"], expected)
