"""Context and domain parallelism for existing models, and the sampler that feeds them."""

from .data import distributed_sampler
from .domain import domain_parallel, gather, shard
from .sharded import ShardedField, to_local

__all__ = ["ShardedField", "distributed_sampler", "domain_parallel", "gather", "shard", "to_local"]
