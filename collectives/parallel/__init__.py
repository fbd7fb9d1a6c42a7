"""Context and domain parallelism for existing models, and the sampler that feeds them."""
