"""The only module that uses private PyTorch API. Each entry says why no public API serves."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch.autograd import forward_ad
from torch.utils import _pytree

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor

# ---- autograd ------------------------------------------------------------------------------------


def inside_backward() -> bool:
    """Return whether this thread is running a backward pass, including checkpoint recomputation.

    The autograd engine has no public query for its current graph task.
    """
    return torch._C._current_graph_task_id() != -1


def forward_ad_active() -> bool:
    """Return whether a ``forward_ad.dual_level`` is open.

    ``unpack_dual`` only inspects local tensors, but a rank without tangents must still receive
    those of its peers.
    """
    return forward_ad._current_level >= 0


def tensor_version(tensor: Tensor) -> int:
    """Return the version counter of a tensor, which public API can increment but not read."""
    return tensor._version


# ---- torch.func ----------------------------------------------------------------------------------

# No public function tells whether a transform such as vmap is active.
transforms_active: Callable[[], bool] = torch._C._are_functorch_transforms_active


# ---- pytrees -------------------------------------------------------------------------------------

# PyTorch has no public pytree module. Libraries register their container classes with this one.
pytree = _pytree


# ---- attention kernels ---------------------------------------------------------------------------


# ---- dispatch modes and profiling ----------------------------------------------------------------


# ---- torch.distributed ---------------------------------------------------------------------------
