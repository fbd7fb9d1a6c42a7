"""Normalizes mesh axes and detects meshes that cover only a subgroup of the ranks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import torch.distributed as dist

from ._core import adapter_of

if TYPE_CHECKING:
    from .. import Exchange

Axis = str | int | None
Dims = Mapping[int, Axis]  # Maps each tensor dimension to the mesh axis it's split along.


def as_axes(axes: Axis | Sequence[Axis]) -> tuple[Axis, ...]:
    """Convert a single axis or a sequence of axes to a tuple."""
    if isinstance(axes, Sequence) and not isinstance(axes, str):
        return tuple(axes)
    return (axes,)


def spans_subgroup(exchange: Exchange) -> bool:
    """Return whether the job has ranks outside ``exchange``.

    The result is false for simulated ranks and for an adapter with ``alone=True``, since both count
    as a complete job.
    """
    context = adapter_of(exchange).context()
    return context.group is not None and context.size < dist.get_world_size()
