"""Finds out which samples a rank's loader has yielded, by replaying a copy of its sampler."""

from __future__ import annotations

import copy
import itertools
import operator
import pickle
import random
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import numpy as np
import torch
from torch.utils.data import DistributedSampler, IterableDataset, Subset

T = TypeVar("T")

OWN_DATA_REMEDY = (
    "if each rank has data of its own, there is no padding to remove, so concatenate the outputs"
    " and call exchange.all_gather"
)


class SampleError(Exception):
    """A problem that only this rank may know of. Its arguments are the problem and a remedy."""


class ReplicatedSampler(DistributedSampler[T]):
    """A ``DistributedSampler`` whose ``rank`` several ranks share, as they load the same samples.

    With torch's own class, such ranks may just as well have different datasets.
    """


def find_sampler(loader: Any) -> Any:
    """Return the sampler that yields the keys of one step of a loader, if it can be replayed."""
    if not hasattr(loader, "batch_sampler") or not hasattr(loader, "dataset"):
        raise SampleError(
            f"expected one DataLoader, got {type(loader).__name__}",
            "with several loaders, keep a list of outputs for each, and gather them one by one",
        )
    if isinstance(loader.dataset, IterableDataset):
        raise SampleError("an IterableDataset has no indices to sort by", OWN_DATA_REMEDY)
    has_workers = getattr(loader, "num_workers", 0) > 0
    is_in_order = getattr(loader, "in_order", True)
    if has_workers and not is_in_order:
        raise SampleError("with in_order=False, the order of the batches is unknown", "remove it")
    if loader.batch_sampler is None:
        return loader.sampler
    return loader.batch_sampler


def find_distributed_sampler(sampler: Any) -> DistributedSampler[Any] | None:
    """Return the ``DistributedSampler`` that a sampler is or wraps, if there is one."""
    while sampler is not None:
        # Some subclasses skip __init__, and only inherit so that Lightning leaves them alone.
        if isinstance(sampler, DistributedSampler) and hasattr(sampler, "total_size"):
            return sampler
        sampler = getattr(sampler, "sampler", None)
    return None


def describe_dataset(dataset: Any) -> str:
    """Describe what can be compared between ranks without loading a sample."""
    if not isinstance(dataset, Subset):
        return f"{len(dataset)} samples"
    indices = np.asarray(dataset.indices, dtype=np.int64)
    checksum = zlib.crc32(indices.tobytes())
    return f"Subset #{checksum:08x} with {len(dataset)} of {describe_dataset(dataset.dataset)}"


def replay(sampler: Any, dataset: Any, limit: int, device: torch.device) -> list[int | list[int]]:
    """Return the index, or the list of indices, of each step, and leave all state as it is.

    Args:
        sampler: The result of :func:`find_sampler`.
        dataset: The dataset, which the sampler may refer to, and which is too large to copy.
        limit: The number of steps after which an endless sampler is stopped.
        device: The device of this rank.
    """
    copies: dict[int, Any] = {id(dataset): dataset}
    sampler = copy.deepcopy(sampler, copies)
    generators = [x for x in copies.values() if isinstance(x, torch.Generator)]
    orders = []
    states = []  # A few samples may be drawn in the same order twice, but a generator advances.
    with preserve_random_state(device):
        for _ in range(2):
            steps = itertools.islice(sampler, limit)
            orders.append([_to_indices(keys) for keys in steps])
            states.append(_random_state(generators))
    if orders[0] != orders[1] or states[0] != states[1]:
        raise SampleError(
            "the sampler's order changes with every pass, so that of the outputs is unknown",
            "turn off shuffling, or shuffle with a DistributedSampler",
        )
    return orders[0]


def _to_indices(keys: Any) -> int | list[int]:
    if isinstance(keys, Iterable) and getattr(keys, "ndim", 1) > 0:
        return [operator.index(key) for key in keys]
    return operator.index(keys)


def _random_state(generators: list[torch.Generator]) -> list[object]:
    """Return a comparable form of the global random states, and of those of ``generators``."""
    torch_states = [x.get_state().tolist() for x in (torch.default_generator, *generators)]
    numpy_state = pickle.dumps(np.random.get_state())  # It holds an array, which == cannot compare.
    return [random.getstate(), numpy_state, *torch_states]


@contextmanager
def preserve_random_state(device: torch.device) -> Iterator[None]:
    """Undo what a block draws from the global generators of torch, NumPy and Python."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    accelerators = [] if device.type == "cpu" else [device]
    try:
        with torch.random.fork_rng(accelerators, device_type=device.type):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
