"""Normalizes mesh axes, and detects a mesh that spans only a subgroup of the ranks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import torch.distributed as dist

from ._core import adapter_of

if TYPE_CHECKING:
    from .. import Exchange

Axis = str | int | None
Dims = Mapping[int, Axis]  # The axis along which each dimension of a tensor is split.


def as_axes(axes: Axis | Sequence[Axis]) -> tuple[Axis, ...]:
    """Normalize an argument that is one axis or several."""
    if isinstance(axes, Sequence) and not isinstance(axes, str):
        return tuple(axes)
    return (axes,)


def spans_subgroup(exchange: Exchange) -> bool:
    """Return whether the job has other ranks. A simulation or ``alone=True`` is a job by itself."""
    context = adapter_of(exchange).context()
    return context.group is not None and context.size < dist.get_world_size()
