"""Context and domain parallelism for existing models, and the sampler that feeds them."""

from .context import context_parallel
from .data import distributed_sampler
from .domain import domain_parallel, shard
from .sharded import ShardedTensor, gather, local_map, set_gather_debug_mode, to_local

__all__ = [
    "ShardedTensor",
    "context_parallel",
    "distributed_sampler",
    "domain_parallel",
    "gather",
    "local_map",
    "set_gather_debug_mode",
    "shard",
    "to_local",
]
