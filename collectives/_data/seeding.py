"""Makes a sample's random numbers depend on its place in the run, not on who loads it.

Saved generator states would only work without workers and on the same ranks. Instead, each batch of
indices carries the seed, the epoch and its position to whichever process loads it. A checkpoint
doesn't store any random numbers, so the way we derive them must never change.
"""

# Don't postpone annotations here. In strings, get_type_hints can't find a class's type parameters.

import random
import struct
from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from hashlib import blake2b
from typing import Any, NoReturn, override

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset, get_worker_info

from .._utils.pickling import pickled_function
from .._utils.rng import RandomStates
from ..errors import ArgumentError

_CANNOT_SEED = (
    "SeededDataset: cannot seed these samples, because their indices didn't come straight from"
    " global_batch_sampler. Write DataLoader(SeededDataset(dataset),"
    " batch_sampler=global_batch_sampler(dataset, exchange, batch_size=..., shuffle=...,"
    " replicate=...)) with a single process's batch size (a per-rank size times the number of"
    " data-parallel ranks), and replace the loss's mean over samples with global_mean. Put any"
    " Subset or other wrapper inside SeededDataset. To look at a sample, use the original dataset."
)
# The IDs of the samples that SeededDataset returned last, and the seed for collating them. We can't
# store that seed on their list, because a collate_fn may return the list itself.
_latest_samples = ContextVar[tuple[list[int], str] | None]("latest_samples", default=None)


class Batch(list[int]):
    """One rank's indices. Its attributes go to the loader's workers along with it."""

    __slots__ = ("epoch_key", "start")
    epoch_key: str  # The sampler's seed and the epoch.
    start: int  # The first sample's position in the epoch.


def seed_generators(key: str) -> None:
    """Seed the global CPU generators of PyTorch, NumPy and Python."""
    # They all use the same algorithm, so they need different seeds.
    for_torch, for_numpy, for_python = struct.unpack_from("<3I", blake2b(key.encode()).digest())
    torch.default_generator.manual_seed(for_torch)
    np.random.seed(for_numpy)
    random.seed(for_python)


@contextmanager
def keep_generators() -> Iterator[None]:
    """Restore the global generators afterward, unless this is a DataLoader's worker."""
    states = RandomStates() if get_worker_info() is None else None
    try:
        yield
    finally:
        if states is not None:
            states.restore()


class SeededDataset[T](Dataset[T]):
    """Gives each sample the same random augmentations on any number of ranks and workers.

    Before loading a sample, this wrapper seeds the global CPU generators of PyTorch, NumPy and
    ``random`` from the sampler's seed, the epoch and the sample's position in the epoch. So a
    resumed run sees the same data as an uninterrupted one, and ranks that share a sample augment it
    in the same way. Without workers, it then restores the generators, so use workers if a
    background thread reads the loader, as some prefetchers do. That thread would otherwise share
    the global generators with your training step. See :doc:`/howto/resuming`.

    If you train on multiple loaders, give each sampler its own ``seed``, or their samples will get
    the same random numbers at the same position. A random ``collate_fn``, such as MixUp or token
    masking, is seeded in workers. Without workers, wrap it in :meth:`seeded_collate`.

    Pass the wrapper directly to a ``DataLoader`` whose ``batch_sampler`` comes from
    :func:`global_batch_sampler`. Reading or setting an attribute on it reads or sets the dataset's.

    Args:
        dataset: A map-style dataset. If it has ``__getitems__``, we call that with one index at a
            time. Any generator that it or a transform created isn't seeded, so reseed that in
            ``__getitem__``, e.g. with ``random.getrandbits(32)``.

    Raises:
        ArgumentError: If the dataset isn't map-style, or if anything but that DataLoader asks for a
            sample. To look at one yourself, index the original dataset.

    Example:
        >>> from torch.utils.data import DataLoader
        >>> class Noise:
        ...     def __len__(self):
        ...         return 4
        ...     def __getitem__(self, index):
        ...         return random.randrange(100)
        >>> def program(adapter):
        ...     ring = Exchange(Ring(), adapter)
        ...     sampler = global_batch_sampler(Noise(), ring, batch_size=4, replicate=())
        ...     (batch,) = DataLoader(SeededDataset(Noise()), batch_sampler=sampler)
        ...     return batch.tolist()
        >>> simulate(1, program)
        [[28, 76, 14, 52]]
        >>> simulate(2, program)
        [[28, 76], [14, 52]]
    """

    __wrapped__: Any

    def __init__(self, dataset: Dataset[T] | Sequence[T]) -> None:
        if not isinstance(dataset, Sized) or isinstance(dataset, IterableDataset):
            name = type(dataset).__name__
            raise ArgumentError(f"SeededDataset: expected a map-style dataset, got {name}")
        vars(self)["__wrapped__"] = dataset
        # StatefulDataLoader finds these methods with a protocol check, which bypasses __getattr__.
        for name in ("state_dict", "load_state_dict"):
            if hasattr(dataset, name):
                vars(self)[name] = getattr(dataset, name)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # Pickle and copy look these up before there's a dataset.
            raise AttributeError(name)
        return getattr(self.__wrapped__, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.__wrapped__, name, value)

    def __len__(self) -> int:
        return len(self.__wrapped__)

    @override
    def __getitem__(self, index: object) -> NoReturn:
        # The caller may be a wrapper like ConcatDataset, whose samples would silently be unseeded.
        raise ArgumentError(_CANNOT_SEED)

    def __getitems__(self, indices: list[int]) -> list[T]:
        if not isinstance(indices, Batch):
            raise ArgumentError(_CANNOT_SEED)
        samples = []
        collate_key = f"{indices.epoch_key} batch {indices.start}"
        with keep_generators():
            for offset, index in enumerate(indices):
                seed_generators(f"{indices.epoch_key} {indices.start + offset}")
                samples.append(_load(self.__wrapped__, index))
            seed_generators(collate_key)  # In a worker, the generators keep this seed.
        _latest_samples.set((list(map(id, samples)), collate_key))
        return samples

    @staticmethod
    def seeded_collate[B](collate_fn: Callable[[list[T]], B]) -> Callable[[list[T]], B]:
        """Wrap a random ``collate_fn``, such as MixUp, so that it's also seeded without workers.

        Its numbers depend on where the rank's batch starts, so they only match on the same number
        of ranks. Workers use the same numbers, with or without this wrapper.
        """
        return partial(_collate, collate_fn)


def _load(dataset: Any, index: int) -> Any:
    load_batch = getattr(dataset, "__getitems__", None)
    if load_batch is None:
        return dataset[index]
    match load_batch([index]):
        case [sample]:
            return sample
        case other:
            raise ArgumentError(
                f"SeededDataset: expected {type(dataset).__name__}.__getitems__([{index}]) to"
                f" return a list with one sample, got {other!r:.100}. Return a list of samples, and"
                " combine them in collate_fn."
            )


@pickled_function("seeded_collate")
def _collate(collate_fn: Callable[[list[Any]], Any], samples: list[Any]) -> Any:
    ids, key = _latest_samples.get() or (None, "")
    if list(map(id, samples)) != ids:  # The user is collating some samples by hand.
        return collate_fn(samples)
    with keep_generators():
        seed_generators(key)
        return collate_fn(samples)
