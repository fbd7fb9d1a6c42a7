"""Stops a multi-rank job that read its rank or size before there was a process group.

At that point, every process is rank 0 of 1. That's right for a model that runs in a single process,
so we can only raise an error once it turns out that there are more ranks.

Lightning's hooks can also run early, e.g. in ``load_from_checkpoint``. We forget such a read if the
same line in the same hook runs again with the real ranks. A hook that keeps its first result skips
that line the second time, so it still gets the error.
"""

from __future__ import annotations

import inspect
import multiprocessing
import traceback
import zlib
from collections.abc import Collection
from typing import Any

import torch.distributed as dist

from ..._runtime.context import Context
from ..._utils.call_site import CallSite
from ..._utils.duck_typing import is_instance
from ..._utils.reporting import at_rank, see_docs
from ...errors import ContextError
from ..endpoint import Endpoint

LOADER_HOOKS = ("train_dataloader", "val_dataloader", "test_dataloader", "predict_dataloader")
_HOOKS = ("setup", "configure_model", *LOADER_HOOKS)
_TRAINER_PACKAGES = ("lightning.pytorch.trainer.", "pytorch_lightning.trainer.")
_HINTS = {
    "": (
        "Run that code once the group exists, e.g. from setup() or train_dataloader() instead of"
        " __init__, or after fabric.launch(). Then create the model and the Exchange again."
    ),
    "configure_model": (
        "Construct a new model and load any checkpoint once the group exists, e.g. with ckpt_path="
        " to resume. Until then, don't call configure_model(), or load_from_checkpoint, which"
        " calls it."
    ),
}
_EARLY_HOOK_HINT = (
    "Only run that line once the group exists: after init_process_group() or fabric.launch(), or"
    " when the Trainer itself calls {}(). Then create the model and the Exchange again."
)


def program_id() -> int:
    """Return a random number that this process only shares with the ones that it spawns."""
    return zlib.crc32(multiprocessing.current_process().authkey)


def record_read(endpoint: Endpoint, line: CallSite) -> None:
    """Record a line that read the rank or size too early, or forget it if it got real values.

    A read is stored as the hook's name (or "") and the line. The Exchange is attached again, so
    that its adapter can raise the error when a run starts. The user may never make an exchange,
    which is when we would otherwise raise it.
    """
    reads = endpoint.early_reads
    if not endpoint.communicator.is_single_process:
        if reads:
            hook, _ = _find_hook()
            endpoint.set_early_reads(reads - {(hook, str(line))})
        return
    # If there's a read outside the hooks, a multi-rank run will raise an error in any case.
    if dist.is_initialized() or not all(hook for hook, _ in reads):
        return
    hook, is_called_again = _find_hook()
    if not is_called_again:
        endpoint.set_early_reads(reads | {(hook, str(line))})
        endpoint.settings.adapter.attach(endpoint.owner())


def _find_hook() -> tuple[str, bool]:
    """Return the hook that the caller runs in (or ""), and whether every run calls it anyway.

    Every run repeats its steps, and the hooks that the Trainer itself calls.
    """
    hook = ""
    callee = ""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        name = frame.f_code.co_name
        if name == "configure_model":  # Lightning expects this hook to only build the model once.
            return name, False
        is_step = name == "forward" or name.endswith("_step")
        if is_step or frame.f_globals.get("__name__", "").startswith(_TRAINER_PACKAGES):
            return hook, True
        if name in _HOOKS:
            hook = name
        elif name == "__init__" and callee == hook:
            hook = ""  # A constructor that calls a hook probably keeps the result.
        callee = name
    return hook, False


def check_settled_reads(endpoint: Endpoint, context: Context) -> None:
    """Raise a ContextError for an early read, unless a running Trainer may still repeat it.

    In that case, the adapter's callback checks again before the Trainer's first batch.
    """
    adapter: Any = endpoint.settings.adapter
    has_trainer = is_instance(adapter, "LightningAdapter") and adapter.epoch() is not None
    check_early_reads(endpoint, context, awaited=_HOOKS if has_trainer else ())


def check_early_reads(endpoint: Endpoint, context: Context, awaited: Collection[str]) -> None:
    """Raise a ContextError if an early read got values that are wrong for ``context``.

    Args:
        endpoint: Has the reads that haven't been repeated since the process group was created.
        context: The current ranks.
        awaited: The hooks that a Trainer may still call. Their reads are accepted for now.
    """
    for hook, site in sorted(endpoint.early_reads):
        if hook not in awaited and context.size > 1:
            hint = _HINTS.get(hook, _EARLY_HOOK_HINT)
            raise ContextError(
                f"{site} used an Exchange's rank, size or topology before the process group was"
                " initialized, so it got single-process values, but there are now multiple ranks"
                f" {at_rank(context)}. {hint.format(hook)}"
                f" {see_docs('howto/lightning.md#reading-the-rank-too-early')}"
            )
