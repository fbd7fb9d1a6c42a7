"""Stops a run whose checkpoints wouldn't load because of an Exchange in the hyperparameters."""

from __future__ import annotations

import io
from typing import TYPE_CHECKING

import torch

from collectives import Adapter, Exchange
from collectives._utils.torch_internals import pytree
from collectives.errors import ArgumentError

if TYPE_CHECKING:
    from .type_hints import LightningModule


def check_hyperparameters(module: LightningModule) -> None:
    """Raise an error if an Exchange or adapter contains something that ``torch.load`` rejects."""
    for name, value in module.hparams.items():
        for leaf in pytree.tree_leaves(value):
            owned = getattr(leaf, "exchange", None) if isinstance(leaf, torch.nn.Module) else leaf
            if not isinstance(owned, Exchange | Adapter):
                continue
            file = io.BytesIO()
            torch.save(owned, file)
            file.seek(0)
            rejected = sorted(torch.serialization.get_unsafe_globals_in_checkpoint(file))
            if rejected:
                raise ArgumentError(
                    f"the hyperparameter {name!r} contains {', '.join(rejected)}, so this run's"
                    " checkpoints wouldn't load with weights_only=True. Call"
                    f" save_hyperparameters(ignore={name!r}), and pass {name}= again to"
                    " load_from_checkpoint."
                )
