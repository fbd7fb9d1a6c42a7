"""A tensor whose rows are split across ranks, and the rules for operating on it.

Read the modules in this order:

- ``layout`` describes which rank owns which rows.
- ``tensor`` defines the ``ShardedTensor`` subclass.
- ``dispatch`` chooses the rule for each operation on a sharded tensor.
- ``transfer`` moves rows from one layout to another.
- ``halos`` fetches the neighboring rows that a stencil reads.
- ``local`` converts differentiably between a tensor and this rank's rows.
- ``rules`` implements operations so that their results stay sharded.
- ``local_map`` lets users run their own functions on shards.
- ``gather_debug`` reports operations that gather a large tensor.
- ``generators`` gives each shard its own random numbers.
- ``saving`` saves memory by rebuilding a tensor in backward instead of storing it.
"""

from . import rules  # noqa: F401 - Importing the package registers the rules.
from .gather_debug import set_gather_debug_mode
from .local import full_tensor
from .local_map import local_map
from .tensor import ShardedTensor

__all__ = ["ShardedTensor", "full_tensor", "local_map", "set_gather_debug_mode"]
