"""Finds the sampler behind a loader, a batch sampler or another wrapper."""

from __future__ import annotations

from typing import Any

from torch.utils.data import RandomSampler, SubsetRandomSampler, WeightedRandomSampler

RANDOM_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


def find_sampler(loader: object) -> Any:
    """Return the sampler that shards or shuffles a loader's samples, or ``None`` if we see none."""
    sampler = getattr(loader, "batch_sampler", None)
    if sampler is None:
        sampler = loader
    # Stop at our own samplers first, because their num_replicas can be slow to compute.
    while sampler is not None and not hasattr(sampler, "shared_by"):
        if hasattr(sampler, "num_replicas") or isinstance(sampler, RANDOM_SAMPLERS):
            break
        sampler = getattr(sampler, "sampler", None)
    return sampler
