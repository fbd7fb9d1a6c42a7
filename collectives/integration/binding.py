"""Builds the validated :class:`~collectives.Context` that an adapter returns."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from ..runtime.bind import bind, bind_torch
from ..runtime.device import with_index

if TYPE_CHECKING:
    import torch

    from ..runtime.bind import GroupChoice
    from ..runtime.context import Context


def find_context(
    choice: GroupChoice,
    *,
    source: str,
    hint: str,
    device: torch.device | None = None,
    rank_and_size: tuple[int, int] | None = None,
) -> Context:
    """Return the context of this process according to ``torch.distributed`` and the launcher.

    Without a launcher or a process group, it is that of a single process. Nothing is communicated.

    Args:
        choice: The process group that the user has asked for.
        source: The name of the framework in error messages, such as ``"Trainer"``.
        hint: What error messages advise, as a sentence without its period.
        device: The device of the exchanged tensors. Defaults to that of the process group.
        rank_and_size: The global rank and the world size according to the framework, if it knows
            them. They are compared with those of the default process group.

    Raises:
        ContextError: If the framework, the launcher and ``torch.distributed`` are inconsistent, or
            if this process cannot use the chosen group.

    Example:
        >>> from collectives.integration import GroupChoice
        >>> context = find_context(GroupChoice(), source="MyTrainer", hint="Call launch() first")
        >>> context.rank, context.size
        (0, 1)
    """
    return bind_torch(choice, source=source, hint=hint, device=device, rank_and_size=rank_and_size)


def complete_context(
    reported: Context, choice: GroupChoice, *, hint: str, strategy: object = None
) -> Context:
    """Check what a framework reports about this process, and add the process group.

    Args:
        reported: The global rank, world size, local rank, node rank and device according to the
            framework, with ``group=None``.
        choice: The process group that the user has asked for.
        hint: What error messages advise, as a sentence without its period.
        strategy: The object whose ``device_mesh`` attribute, if it has one, is the ``DeviceMesh``
            that the ``mesh_axis`` of ``choice`` refers to.

    Returns:
        A context with the chosen group, and with the rank and the size within that group.

    Raises:
        ContextError: As in :func:`find_context`.
    """
    reported = replace(reported, device=with_index(reported.device))
    return bind(reported, choice, hint=hint, strategy=strategy)
