"""Normalizes mesh axes and detects meshes that cover only a subgroup of the ranks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch.distributed as dist

from .. import Exchange
from ._core import adapter_of

type Axis = str | int | None
type Dims = Mapping[int, Axis]  # Maps each tensor dimension to the mesh axis it's split along.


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
