"""Convert an existing model so that it splits each input sample across ranks.

Usage, for a language model with long sequences::

    exchange = Exchange(Ring(), adapter)
    model = context_parallel(model, exchange)
    sampler = collectives.distributed_sampler(dataset, exchange, replicate="ring")

For a CNN with large images or simulation grids, replace the ``context_parallel`` call with::

    model = domain_parallel(model, exchange, dims={2: "ring"})

The ranks that split a sample all load the same batch, and each one computes its own shard. The
model's code, parameters and ``state_dict`` don't change, and you can undo the conversion with
:func:`remove_parallelism`. With a transformers or TRL Trainer, use :class:`HFTrainerAdapter`.

Inside the model, activations are :class:`ShardedTensor` objects, which have the shape of the full
tensor but only store this rank's shard. You can create one with :func:`shard` or
:func:`from_local`, and get a plain tensor back with :func:`full_tensor` or :func:`to_local`. Use
:func:`local_map` to run a custom kernel on the shards, and :func:`set_gather_debug_mode` to find
operations that gather the full tensor.

.. warning::
    This package is experimental because it hasn't run on real GPUs yet. So far, it has only been
    tested on CPUs and emulated GPUs. Its interface may change between releases.
"""

# This package map is a comment because the docstring above appears in the public API reference.
#
# - context          implements context_parallel.
# - domain           implements domain_parallel.
# - distribute       converts between plain and sharded tensors.
# - hf_trainer       defines HFTrainerAdapter.
# - metrics          keeps torchmetrics from counting a sample once per shard.
# - conversion       records the changes made to a model so that they can be undone.
# - overrides        replaces a method on a single module.
# - encoder          zeroes nn.TransformerEncoder's padded tokens, like its fast path.
# - arguments        binds a call's arguments to their names.
# - axes             normalizes mesh axes.
# - sequence         assigns tokens to ranks.
# - consistency      keeps inputs, weights and random state consistent across ranks.
# - captured_rng     reads the generator state during CUDA graph capture.
# - sharded/         implements ShardedTensor and its rules.
# - huggingface/     supports transformers, PEFT, TRL and accelerate.
# - _core            re-exports the core's private names.
# - torch_internals  wraps private PyTorch APIs.

from ._core import explain_missing_names as _explain_missing_names

with _explain_missing_names():
    from . import torch_internals as _torch_internals  # noqa: F401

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
