"""Stops a multi-rank job that read its rank or size before there was a process group.

At that point, every process is rank 0 of 1. That's right for a model that runs in a single process,
so we can only raise an error once it turns out that there are more ranks.
"""

from __future__ import annotations

import inspect
import multiprocessing
import traceback
import zlib
from typing import TYPE_CHECKING

from .._utils.reporting import at_rank
from ..errors import ContextError

if TYPE_CHECKING:
    from .._runtime.context import Context


_TRAINER_PACKAGES = ("lightning.pytorch.trainer.", "pytorch_lightning.trainer.")


def program_id() -> int:
    """Return a random number that this process only shares with the ones that it spawns."""
    return zlib.crc32(multiprocessing.current_process().authkey)


def is_called_again() -> bool:
    """Return whether the caller is a step or a Trainer's hook, which every run repeats."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        name = frame.f_code.co_name
        if name == "configure_model":  # Lightning expects this hook to only build the model once.
            return False
        is_step = name == "forward" or name.endswith("_step")
        if is_step or frame.f_globals.get("__name__", "").startswith(_TRAINER_PACKAGES):
            return True
    return False


def check_early_read(site: str, context: Context) -> None:
    """Raise a ContextError if the line ``site`` got values that are wrong for ``context``."""
    if site and context.size > 1:
        raise ContextError(
            f"{site} used an Exchange's rank, size or topology before the process group was"
            " initialized, so it got single-process values, but there are now multiple ranks"
            f" {at_rank(context)}. Move that code to where the group exists, e.g. to setup(),"
            " configure_model() or train_dataloader(), or after fabric.launch(). Then create the"
            " model and the Exchange again."
        )
