"""Stops a run whose checkpoints wouldn't load because of an Exchange in the hyperparameters."""

from __future__ import annotations

import io

import torch

from collectives import Adapter, Exchange
from collectives._utils.torch_internals import pytree
from collectives.errors import ArgumentError


def check_hyperparameters(owner: object) -> None:
    """Raise an error if an Exchange or adapter contains something that ``torch.load`` rejects."""
    for name, value in getattr(owner, "hparams", {}).items():
        for leaf in pytree.tree_leaves(value):
            owned = getattr(leaf, "exchange", None) if isinstance(leaf, torch.nn.Module) else leaf
            if not isinstance(owned, Exchange | Adapter):
                continue
            file = io.BytesIO()
            torch.save(owned, file)
            file.seek(0)
            if torch.serialization.get_unsafe_globals_in_checkpoint(file):
                raise ArgumentError(
                    f"the hyperparameter {name!r} contains {owned!r:.200}, which refers to a"
                    " function or a custom class, so this run's checkpoints wouldn't load with"
                    f" weights_only=True. Call save_hyperparameters(ignore={name!r}), and pass"
                    f" {name}= again to load_from_checkpoint."
                )
