"""Split each sample of an existing model across ranks.

Usage, for a language model with long sequences::

    exchange = Exchange(Ring, adapter)
    model = context_parallel(model, exchange)
    sampler = collectives.distributed_sampler(dataset, exchange, replicate="ring")

For a CNN with large images or fields, replace the second line::

    model = domain_parallel(model, exchange, dims={2: "ring"})

The ranks that split a sample load the same batch, and each computes one shard of it. The model
keeps its code, its parameters and its ``state_dict``, and :func:`remove_parallelism` undoes the
conversion. Under a Trainer of transformers or TRL, use :class:`HFTrainerAdapter`.

Inside the model, an activation is a :class:`ShardedTensor`. It has the shape of the full tensor,
but stores only this rank's shard. :func:`shard` and :func:`from_local` create one, and
:func:`full_tensor` and :func:`to_local` return plain tensors. :func:`local_map` runs a custom
kernel on the shards, and :func:`set_gather_debug_mode` finds operations that gather them.

.. warning::
    This package is experimental until real GPUs have run it. So far, it has been tested on CPUs
    and on emulated GPUs only. Its interface may change between releases.
"""

# The docstring is part of the public reference, so the package map is here:
#
# - context          implements context_parallel.
# - domain           implements domain_parallel.
# - distribute       converts between plain and sharded tensors.
# - hf_trainer       defines HFTrainerAdapter.
# - metrics          keeps torchmetrics from counting a sample once per shard.
# - conversion       records the changes made to a model, and undoes them.
# - overrides        replaces a method on a single module.
# - arguments        binds a call's arguments to their names.
# - axes             normalizes mesh axes.
# - sequence         assigns tokens to ranks.
# - consistency      keeps inputs, weights and random state consistent across ranks.
# - capture          reads the generator state during CUDA graph capture.
# - sharded/         implements ShardedTensor and its rules.
# - huggingface/     supports transformers, PEFT, TRL and accelerate.
# - _core            re-exports the core's private names.
# - torch_internals  wraps private PyTorch APIs.

from .context import context_parallel
from .conversion import remove_parallelism
from .distribute import from_local, shard, to_local
from .domain import domain_parallel
from .hf_trainer import HFTrainerAdapter
from .metrics import metric_sync_fn
from .sharded import ShardedTensor, full_tensor, local_map, set_gather_debug_mode

__all__ = [
    "HFTrainerAdapter",
    "ShardedTensor",
    "context_parallel",
    "domain_parallel",
    "from_local",
    "full_tensor",
    "local_map",
    "metric_sync_fn",
    "remove_parallelism",
    "set_gather_debug_mode",
    "shard",
    "to_local",
]
