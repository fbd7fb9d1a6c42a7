"""Context and domain parallelism for existing models, and the sampler that feeds them."""

from .context import context_parallel
from .data import distributed_sampler
from .domain import domain_parallel, gather, shard
from .sharded import ShardedField, to_local

__all__ = [
    "ShardedField",
    "context_parallel",
    "distributed_sampler",
    "domain_parallel",
    "gather",
    "shard",
    "to_local",
]
