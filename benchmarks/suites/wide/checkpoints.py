"""Jobs that save and load a rank-local model with Adam's state, against one file per rank."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import nn

from collectives import Exchange, rank_local

from ... import models
from ...baselines import plain
from .job import Job, Jobs, always, check_same


def _save_and_load(ring: Exchange) -> tuple[Job, Job]:
    """Return a job that saves and a job that loads, after checking each side's round trip."""
    model = nn.ModuleDict({"experts": models.Bert()})
    local_params = rank_local(model, ring, "experts", samples="split")
    optimizer = torch.optim.Adam(model.parameters())
    state: dict[str, Any] = {"model": model, "optimizer": optimizer}
    folder = TemporaryDirectory()  # Deleted along with the jobs, whose input refers to it.
    shared_folder = plain.all_gather_list([folder.name])[0]
    our_file = Path(shared_folder, "ours.ckpt")
    rival_file = Path(shared_folder, f"rank_{ring.rank}.ckpt")

    def train() -> None:
        for weight in model.parameters():
            weight.grad = torch.randn_like(weight)
        optimizer.step()

    def state_dicts() -> dict[str, Any]:
        return {key: value.state_dict() for key, value in state.items()}

    def load_by_hand(_: object) -> dict[str, Any]:
        checkpoint: dict[str, Any] = torch.load(rival_file)
        for key, value in state.items():
            value.load_state_dict(checkpoint.pop(key))
        return checkpoint

    save = Job(
        always(folder),
        ours=lambda _: local_params.save(our_file, state),
        rival=lambda _: torch.save(state_dicts(), rival_file),
        is_long=True,
    )
    load = Job(
        always(folder),
        ours=lambda _: local_params.load(our_file, state),
        rival=load_by_hand,
        is_long=True,
    )

    # These calls don't return the state, so the runner's usual check can't compare it.
    train()
    saved = deepcopy(state_dicts())
    save.ours(None)
    save.rival(None)
    for restore in (load.ours, load.rival):
        train()
        restore(None)
        check_same("the restored checkpoint", state_dicts(), saved)
    return save, load


JOBS: Jobs = {
    "`rank_local`, save BERT and Adam": lambda ring: _save_and_load(ring)[0],
    "`rank_local`, load BERT and Adam": lambda ring: _save_and_load(ring)[1],
}
