"""Support for transformers, PEFT, TRL and accelerate.

``context_parallel`` shards the tokens as they enter a text model. From there, the rest of the model
could run on sharded tensors without any help, so most of this package is just there to make it
cheaper. The modules are listed in the order that a call goes through them:

- ``requirements`` lists the library versions and APIs that we rely on.
- ``recognize`` determines whether a model is a text model.
- ``state`` stores the model's conversion.
- ``model`` overrides the model's ``forward`` to shard the tokens and disable the cache.
- ``cache`` recognizes key-value and state caches.
- ``probe`` runs during the first call to test which layers process each token independently.
- ``masks`` passes the layers a description of the attention mask instead of materializing it.
- ``layers`` runs a layer on plain local tensors if it passed the probe and is allowlisted.
- ``allowlist`` checks that a layer contains only library code and no user code.
- ``routers`` lets a layer that runs on local tensors record its router logits.
- ``compiling`` keeps ``torch.compile`` working when attention causes a graph break.
- ``attention`` computes ring or Ulysses attention.
- ``kernels`` splits hybrid models' convolutions and scans across ranks.
- ``hub_kernels`` keeps sharded tensors away from Hub and Liger kernels.
- ``fused_loss`` computes the loss without materializing the logits.
- ``deferred_logits`` records operations on those logits and replays them in chunks.
- ``trl_head`` runs TRL's chunked head and log-softmax kernel on the local tokens.

``trainer`` is separate. It makes a Trainer or an Accelerator count replicas instead of ranks.

``remove_parallelism`` undoes the conversion. However, the first sharded call also wraps the model's
kernels, and wraps the functions below for the entire process. Those wrappers aren't removed, but
they have no effect outside a converted model's sharded calls.

- The ``AttentionInterface`` and ``AttentionMaskInterface`` entries for the model's attention
  implementation, such as "sdpa".
- The eager attention, convolution and scan functions listed in ``requirements.MODELING_FUNCTIONS``,
  in the modeling files that define the model's classes.
- Functions like ``apply_rotary_pos_emb``, if the model uses a Hub kernel for them.
- The ``apply`` methods of TRL's chunked head and log-softmax kernel, if TRL has been imported.
"""
