"""The example of the mesh guide, and the guide's own script, train as one process does."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

from examples import waves
from tests.support.docs import script
from tests.support.lightnings import make_runtime

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")

# The tiles always differ in size, because the map has a prime number of cells per side.
MESHES = {1: "--tiles 1 1", 2: "--tiles 2 1", 4: "--tiles 1 2 --replicas 2", 6: "--tiles 2 3"}


@pytest.mark.sample("ranks=4")
@pytest.mark.ranks(*MESHES, timeout=180)
def test_example_matches_one_process(rank: int, world_size: int, tmp_path: Path) -> None:
    """The script raises if the difference exceeds 1e-9."""
    os.chdir(tmp_path)
    os.environ["LOCAL_RANK"] = str(rank)  # Lightning then starts no processes.
    sys.argv = ["waves.py", "--epochs", "1", *MESHES[world_size].split()]
    waves.main()
    if rank == 0:
        assert Path("waves.png").exists()


@pytest.mark.slow
def test_example_recovers_the_map() -> None:
    dataset = TensorDataset(waves.PULSES, waves.record(waves.PULSES, waves.TRUE_SPEED))
    error = waves.train_in_one_process(dataset, epochs=8) - waves.TRUE_SPEED
    first_error = waves.BACKGROUND_SPEED - waves.TRUE_SPEED
    assert error.norm() < 0.25 * first_error.norm()


@pytest.mark.ranks(4, timeout=60)
def test_script_of_the_guide_matches_one_process() -> None:
    namespace: dict[str, Any] = {"__name__": "tiles"}
    exec(script("docs/howto/mesh.md", "tiles.py"), namespace)
    torch.set_default_dtype(torch.float64)
    model = namespace["Waves"]()
    trainer = make_runtime("Trainer", max_epochs=1, use_distributed_sampler=True)
    trainer.fit(model)
    logged = trainer.callback_metrics["val_loss"].item()
    dist.destroy_process_group()

    reference = namespace["Waves"]()
    optimizer = reference.configure_optimizers()
    loader = reference.train_dataloader()
    for pulses, targets in DataLoader(loader.dataset, batch_size=4, sampler=loader.sampler):
        optimizer.zero_grad()
        mse_loss(reference(pulses), targets).backward()
        optimizer.step()
    torch.testing.assert_close(model.speed, reference.speed, rtol=0, atol=1e-12)
    pulses, targets = reference.val_dataloader().dataset.tensors
    assert logged == pytest.approx(mse_loss(reference(pulses), targets).item())
