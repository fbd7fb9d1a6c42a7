"""Support for transformers, PEFT, TRL and accelerate.

``context_parallel`` shards the tokens where they enter a text model. The rest of the model could
then run on sharded tensors without any help. Most of this package exists to make that cheaper.
In the order in which a call passes through them, the modules are:

- ``requirements`` lists the versions and names of other libraries that we rely on.
- ``recognize`` decides whether a model is a text model.
- ``state`` stores the model's conversion.
- ``model`` replaces the model's ``forward``, to shard the tokens and turn the cache off.
- ``cache`` recognizes key-value and state caches.
- ``probe`` tests which layers treat each token independently, during the first call.
- ``masks`` gives the layers a description of the attention mask instead of its elements.
- ``layers`` runs a layer on plain local tensors if it passed the probe and is allowlisted.
- ``allowlist`` checks that a layer contains only library code and no user code.
- ``routers`` lets a layer that runs on local tensors record its router logits.
- ``compiling`` keeps ``torch.compile`` working when attention causes a graph break.
- ``attention`` computes ring or Ulysses attention.
- ``kernels`` splits the convolutions and scans of hybrid models across ranks.
- ``fused_loss`` computes the loss without materializing the logits.
- ``deferred_logits`` records the operations on those logits, and replays them in chunks.
- ``trl_head`` runs TRL's chunked head on the local tokens.

``trainer`` is separate. It makes a Trainer or an Accelerator count replicas instead of ranks.

``remove_parallelism`` undoes all changes to a model. The following wrappers are different: the
first sharded call installs them for the whole process, and they stay. Each passes a call through
unchanged unless it belongs to a sharded call of a converted model.

- The entries of the model's attention implementation, such as "sdpa", in ``AttentionInterface``
  and ``AttentionMaskInterface``.
- In the modeling files that define the model's classes, the functions that
  ``requirements.MODELING_FUNCTIONS`` lists: eager attention, convolutions and scans.
- ``ChunkedLogProbFunction.apply`` of TRL, if TRL has been imported.
"""
