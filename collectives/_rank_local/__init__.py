"""Supports models whose parameters differ across ranks. Start in ``parameters``.

``parameters``        defines ``rank_local``, ``independent_replicas`` and ``RankLocalParameters``
``state``             stores a module's rank-local state, which the adapters drive
``selection``         finds the rank-local tensors and adds them to DDP's ignore list
``patterns``          matches tensor names against the user's patterns
``grad_hooks``        scales their gradients during backward and averages them across replicas
``gradients``         implements gradient averaging, norms and ``GradScaler`` synchronization
``batch_checks``      checks that the ranks' first batches match ``samples=``
``drift``             checks that all other tensors are the same on all ranks
``state_dict_hooks``  tracks which shard a module contains through its state dicts
``provenance``        records which shard a state dict contains, and its format version
``save_load``         coordinates saving and loading a checkpoint across ranks
``checkpoint_file``   defines the file format, and gathers the shards on rank 0
``serialization``     serializes per-rank state, and decides how far to trust it
``file_io``           reads files, and replaces them safely
``resharding``        converts checkpoint entries between the shards and the full model

This package only depends on PyTorch. ``adapters/_lightning/strategy.py`` connects it to Lightning.
"""
