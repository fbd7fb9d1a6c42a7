"""Divides the batch of ``gradcheck`` among its ranks."""

from __future__ import annotations

import pickle
import random
from collections import UserDict
from copy import copy, deepcopy
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from .._utils.torch_internals import pytree
from ..errors import ArgumentError


def divide(batch: Any, size: int) -> list[Any]:
    """Return the whole batch, and then each rank's rows. The random states stay as they are."""
    states = random_states()
    try:
        if is_datamodule(batch):
            datamodule = copy(batch)  # The Trainer of each rank sets the original up.
            datamodule.prepare_data()
            datamodule.setup("fit")
            batch = datamodule.train_dataloader()
        return _divide(batch, size)
    finally:
        of_python, of_numpy, of_torch = pickle.loads(states)
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        torch.set_rng_state(torch.from_numpy(of_torch))


def is_datamodule(batch: object) -> bool:
    """Return whether this is a LightningDataModule, without importing Lightning."""
    return hasattr(batch, "train_dataloader")


def random_states() -> bytes:
    """Return the states of all global generators, in a form that can be compared."""
    return pickle.dumps((random.getstate(), np.random.get_state(), torch.get_rng_state().numpy()))


def _divide(batch: Any, size: int) -> list[Any]:
    leaves, structure = pytree.tree_flatten(batch, is_leaf=_has_rows)
    lengths = {len(leaf) for leaf in leaves if _has_rows(leaf)}
    if len(lengths) > 1 or all(map(_is_scalar, leaves)):
        raise ArgumentError(
            f"gradcheck: cannot divide {sorted(lengths)} rows among {size} ranks; give all fields"
            " of the batch the same number of rows, or pass its DataLoader"
        )
    columns = [_divide_leaf(leaf, size) for leaf in leaves]
    return [pytree.tree_unflatten(own, structure) for own in zip(*columns, strict=True)]


def _divide_leaf(leaf: Any, size: int) -> list[Any]:
    if _has_rows(leaf):
        return _divide_rows(leaf, size)
    if _is_scalar(leaf):
        return [leaf] * (1 + size)
    if isinstance(leaf, DataLoader):
        return _divide_loader(leaf, size)
    if isinstance(leaf, UserDict):  # A tokenizer's output is one.
        return list(map(type(leaf), _divide(leaf.data, size)))
    raise ArgumentError(
        f"gradcheck: cannot divide the {type(leaf).__name__} in the batch; pass its DataLoader, or"
        " tensors and lists of strings or numbers, in plain dicts, tuples and lists"
    )


def _divide_loader(loader: DataLoader[Any], size: int) -> list[Any]:
    if loader.batch_sampler is None:  # The dataset yields whole batches.
        return _divide(next(iter(loader)), size)
    uncollated = copy(loader)
    uncollated.collate_fn = list
    uncollated.num_workers = 0
    whole, *parts = _divide_rows(next(iter(uncollated)), size)
    before = random_states()
    batch = loader.collate_fn(deepcopy(whole))
    if random_states() != before:  # Another call would mask or augment the rows differently.
        return _divide(batch, size)
    return [batch, *map(loader.collate_fn, deepcopy(parts))]


def _divide_rows(rows: Any, size: int) -> list[Any]:
    if not 1 < size <= len(rows):
        raise ArgumentError(
            f"gradcheck: cannot divide {len(rows)} rows among {size} ranks; pass at least one for"
            " each of two or more ranks"
        )
    return [rows, *(rows[own[0] : own[-1] + 1] for own in np.array_split(range(len(rows)), size))]


def _has_rows(node: object) -> bool:
    if isinstance(node, list | tuple):
        kinds = str if isinstance(node, tuple) else str | int | float
        return bool(node) and all(isinstance(item, kinds) for item in node)
    return isinstance(node, Tensor) and node.dim() > 0


def _is_scalar(leaf: object) -> bool:
    return isinstance(leaf, Tensor | str | int | float | None) and not _has_rows(leaf)
