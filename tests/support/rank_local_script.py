"""Tests experts on a mesh under torchrun: ``python -m tests.support.rank_local_script FOLDER``."""

from __future__ import annotations

import os
import sys
import warnings
from pathlib import Path
from typing import Any

import lightning.pytorch as pl

from adapters.lightning import RankLocalStrategy

from .rank_local_jobs import MeshExperts, check_life_cycle


def make_trainer(max_epochs: int = 1, **options: Any) -> pl.Trainer:
    return pl.Trainer(
        accelerator="cpu",
        devices=2,
        num_nodes=2,
        strategy=RankLocalStrategy(),
        max_epochs=max_epochs,
        use_distributed_sampler=False,
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        **options,
    )


if __name__ == "__main__":
    warnings.filterwarnings("ignore", module="lightning")
    rank = int(os.environ["RANK"])
    check_life_cycle(MeshExperts(), rank, 4, Path(sys.argv[1]), make_trainer=make_trainer)
