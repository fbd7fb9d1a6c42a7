"""A tensor whose rows are split across ranks, and the rules that compute with it.

Read the modules in this order:

- ``layout`` describes which rank owns which rows.
- ``tensor`` defines the subclass.
- ``dispatch`` chooses the rule for each operation on it.
- ``transfer`` moves rows from one layout to another.
- ``halos`` fetches the neighboring rows that a stencil reads.
- ``local`` converts differentiably between a tensor and this rank's rows.
- ``rules`` keeps operations sharded.
- ``local_map`` lets users declare their own rule.
- ``gather_debug`` reports operations that gather a large tensor.
- ``generators`` gives each shard its own random numbers.
- ``saving`` lets autograd save a tensor's source when the tensor is cheap to rebuild.
"""

from . import rules  # noqa: F401 - Importing the package registers the rules.
from .gather_debug import set_gather_debug_mode
from .local import full_tensor
from .local_map import local_map
from .tensor import ShardedTensor

__all__ = ["ShardedTensor", "full_tensor", "local_map", "set_gather_debug_mode"]
