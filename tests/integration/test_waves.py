"""The example of the mesh guide trains as one process does."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
from torch.utils.data import TensorDataset

from examples import waves

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")

# The tiles always differ in size, because the map has a prime number of cells per side.
MESHES = {1: "--tiles 1 1", 2: "--tiles 2 1", 4: "--tiles 1 2 --replicas 2", 6: "--tiles 2 3"}


@pytest.mark.sample("ranks=4")
@pytest.mark.ranks(*MESHES, timeout=180)
def test_example_matches_single_process(rank: int, world_size: int, tmp_path: Path) -> None:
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
    error = waves.train_single_process(dataset, epochs=8) - waves.TRUE_SPEED
    first_error = waves.BACKGROUND_SPEED - waves.TRUE_SPEED
    assert error.norm() < 0.25 * first_error.norm()
