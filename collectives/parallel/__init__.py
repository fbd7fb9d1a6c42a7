"""Context and domain parallelism for existing models, and the sampler that feeds them."""

from .data import distributed_sampler

__all__ = ["distributed_sampler"]
