"""Splits the batch passed to ``gradcheck`` across the ranks."""

from __future__ import annotations

import pickle
import random
from collections import UserDict
from copy import copy, deepcopy
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from .._utils.rng import RandomStates
from .._utils.torch_internals import pytree
from ..errors import ArgumentError
from ._exact import find_tensors


class SplitBatch(NamedTuple):
    """The full batch size, and a list containing the full batch followed by each rank's batch."""

    batch_size: int
    batches: list[Any]


def split_batch(batch: Any, size: int) -> SplitBatch:
    """Split a batch, or a dataloader's first batch, without changing the global RNG states."""
    states = RandomStates()
    try:
        return _split(_loader_of(batch) if is_datamodule(batch) else batch, size)
    finally:
        states.restore()


def is_datamodule(batch: object) -> bool:
    """Return whether this is a LightningDataModule, without importing Lightning."""
    return hasattr(batch, "train_dataloader")


def random_states() -> bytes:
    """Return the states of all global RNGs, serialized so that they can be compared."""
    return pickle.dumps((random.getstate(), np.random.get_state(), torch.get_rng_state().numpy()))


def _loader_of(datamodule: Any) -> Any:
    datamodule = copy(datamodule)  # Use a copy, since each rank's Trainer will set up the original.
    try:
        datamodule.prepare_data()
        datamodule.setup("fit")
        return datamodule.train_dataloader()
    except (AttributeError, ValueError) as error:
        raise ArgumentError(
            "gradcheck: could not get a dataloader from the LightningDataModule without a Trainer"
            f" and a process group ({error}). Pass a batch instead."
        ) from error


def _split(batch: Any, size: int) -> SplitBatch:
    leaves, structure = pytree.tree_flatten(batch, is_leaf=_has_samples)
    lengths = {len(leaf) for leaf in leaves if _has_samples(leaf)}
    if len(lengths) > 1 or all(map(_is_scalar, leaves)):
        raise ArgumentError(
            f"gradcheck: cannot split the batch across {size} ranks, because its fields have"
            f" lengths {sorted(lengths)}. Make sure the batch isn't empty and every field has"
            " the same number of samples, or pass the DataLoader instead."
        )
    batch_sizes, columns = zip(*(_split_leaf(leaf, size) for leaf in leaves), strict=True)
    batches = [pytree.tree_unflatten(local, structure) for local in zip(*columns, strict=True)]
    return SplitBatch(max(batch_sizes), batches)


def _split_leaf(leaf: Any, size: int) -> SplitBatch:
    if _has_samples(leaf):
        return _split_samples(leaf, size)
    if _is_scalar(leaf):
        return SplitBatch(0, [leaf] * (1 + size))
    if isinstance(leaf, DataLoader):
        return _split_loader(leaf, size)
    if isinstance(leaf, UserDict):  # A tokenizer's output is a UserDict.
        batch_size, batches = _split(leaf.data, size)
        return SplitBatch(batch_size, list(map(type(leaf), batches)))
    raise ArgumentError(
        f"gradcheck: cannot split the {type(leaf).__name__} in the batch. Pass the DataLoader"
        " instead, or use only tensors and lists of strings or numbers, nested in plain dicts,"
        " tuples and lists."
    )


def _split_loader(loader: DataLoader[Any], size: int) -> SplitBatch:
    if loader.batch_sampler is None:  # The dataset yields full batches.
        return _split(next(iter(loader)), size)
    uncollated = copy(loader)
    uncollated.collate_fn = list
    uncollated.num_workers = 0
    uncollated.timeout = 0
    batch_size, samples = _split_samples(next(iter(uncollated)), size)
    before = random_states()
    again, *batches = [loader.collate_fn(deepcopy(local)) for local in (samples[0], *samples)]
    pairs = zip(find_tensors(again).values(), find_tensors(batches[0]).values(), strict=False)
    is_repeatable = all(
        x.to_dense().nan_to_num().equal(y.to_dense().nan_to_num()) for x, y in pairs
    )
    if is_repeatable and random_states() == before:
        return SplitBatch(batch_size, batches)
    # The collate function is random (e.g. it masks or augments), so split a collated batch instead.
    return _split(again, size)


def _split_samples(samples: Any, size: int) -> SplitBatch:
    if not 1 < size <= len(samples):
        raise ArgumentError(
            f"gradcheck: cannot split {len(samples)} samples across {size} ranks. Use two or more"
            " ranks, and pass at least one sample per rank."
        )
    chunks = [samples[ids[0] : ids[-1] + 1] for ids in np.array_split(range(len(samples)), size)]
    return SplitBatch(len(samples), [samples, *chunks])


def _has_samples(node: object) -> bool:
    if isinstance(node, list) and node and all(isinstance(item, list) for item in node):
        # One list of token IDs per sample.
        return all(isinstance(x, int) for item in node for x in item)
    if isinstance(node, list | tuple):
        kinds = str if isinstance(node, tuple) else str | int | float
        return bool(node) and all(isinstance(item, kinds) for item in node)
    return isinstance(node, Tensor) and node.dim() > 0


def _is_scalar(leaf: object) -> bool:
    return isinstance(leaf, Tensor | str | int | float | None) and not _has_samples(leaf)
