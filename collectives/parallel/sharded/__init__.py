"""A tensor whose rows are split across ranks, and the rules that compute with it.

``layout`` says which rank owns which rows, ``transfer`` moves rows, and ``tensor`` defines the
subclass. ``local`` converts differentiably between a tensor and its shard. ``fallback`` makes every
operation exact by gathering. The other modules register rules that avoid the gather, and
``local_map`` lets users declare such a rule.
"""

from . import (  # noqa: F401 - Importing a module registers its rules.
    attention,
    fallback,
    indexing,
    linear,
    losses,
    normalization,
    pointwise,
    random,
    reductions,
    shapes,
    stencils,
    views,
)
from .gather_debug import set_gather_debug_mode
from .local import gather, to_local
from .local_map import local_map
from .tensor import ShardedTensor

__all__ = ["ShardedTensor", "gather", "local_map", "set_gather_debug_mode", "to_local"]
