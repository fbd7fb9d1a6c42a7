"""Distributed attention, scans, losses and shards that match their single-process equivalents."""

import torch

from .attention import ring_attention, zigzag
from .gradient_cache import gradient_cache
from .losses import ClipLoss, SigLipLoss
from .mean import global_mean
from .scan import scan_states
from .shards import local_shard

__all__ = [
    "ClipLoss",
    "SigLipLoss",
    "global_mean",
    "gradient_cache",
    "local_shard",
    "ring_attention",
    "scan_states",
    "zigzag",
]

torch.serialization.add_safe_globals([ClipLoss, SigLipLoss])  # They may be hyperparameters.
