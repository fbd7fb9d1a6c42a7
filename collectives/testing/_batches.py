"""Divides the batch of ``gradcheck`` among its ranks."""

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

from .._utils.torch_internals import pytree
from ..errors import ArgumentError
from ._exact import find_tensors


class Divided(NamedTuple):
    """A batch of ``rows`` rows. The first of the ``batches`` has all, and then come the ranks'."""

    rows: int
    batches: list[Any]


def divide(batch: Any, size: int) -> Divided:
    """Divide a batch, or the first one of a loader. The random states stay as they are."""
    states = random_states()
    try:
        return _divide(_loader_of(batch) if is_datamodule(batch) else batch, size)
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


def _loader_of(datamodule: Any) -> Any:
    datamodule = copy(datamodule)  # The Trainer of each rank sets the original up.
    try:
        datamodule.prepare_data()
        datamodule.setup("fit")
        return datamodule.train_dataloader()
    except (AttributeError, ValueError) as error:
        raise ArgumentError(
            "gradcheck: the LightningDataModule gives no loader without a Trainer and a process"
            f" group ({error}); pass a batch instead"
        ) from error


def _divide(batch: Any, size: int) -> Divided:
    leaves, structure = pytree.tree_flatten(batch, is_leaf=_has_rows)
    lengths = {len(leaf) for leaf in leaves if _has_rows(leaf)}
    if len(lengths) > 1 or all(map(_is_scalar, leaves)):
        raise ArgumentError(
            f"gradcheck: cannot divide {sorted(lengths)} rows among {size} ranks; give all fields"
            " of the batch the same number of rows, or pass its DataLoader"
        )
    rows, columns = zip(*(_divide_leaf(leaf, size) for leaf in leaves), strict=True)
    batches = [pytree.tree_unflatten(own, structure) for own in zip(*columns, strict=True)]
    return Divided(max(rows), batches)


def _divide_leaf(leaf: Any, size: int) -> Divided:
    if _has_rows(leaf):
        return _divide_rows(leaf, size)
    if _is_scalar(leaf):
        return Divided(0, [leaf] * (1 + size))
    if isinstance(leaf, DataLoader):
        return _divide_loader(leaf, size)
    if isinstance(leaf, UserDict):  # A tokenizer's output is a UserDict.
        rows, batches = _divide(leaf.data, size)
        return Divided(rows, list(map(type(leaf), batches)))
    raise ArgumentError(
        f"gradcheck: cannot divide the {type(leaf).__name__} in the batch; pass its DataLoader, or"
        " tensors and lists of strings or numbers, in plain dicts, tuples and lists"
    )


def _divide_loader(loader: DataLoader[Any], size: int) -> Divided:
    if loader.batch_sampler is None:  # The dataset yields whole batches.
        return _divide(next(iter(loader)), size)
    uncollated = copy(loader)
    uncollated.collate_fn = list
    uncollated.num_workers = 0
    uncollated.timeout = 0
    rows, samples = _divide_rows(next(iter(uncollated)), size)
    before = random_states()
    again, *batches = [loader.collate_fn(deepcopy(own)) for own in (samples[0], *samples)]
    pairs = zip(find_tensors(again).values(), find_tensors(batches[0]).values(), strict=False)
    is_repeatable = all(
        x.to_dense().nan_to_num().equal(y.to_dense().nan_to_num()) for x, y in pairs
    )
    if is_repeatable and random_states() == before:
        return Divided(rows, batches)
    return _divide(again, size)  # Each call masks or augments the rows differently.


def _divide_rows(rows: Any, size: int) -> Divided:
    if not 1 < size <= len(rows):
        raise ArgumentError(
            f"gradcheck: cannot divide {len(rows)} rows among {size} ranks; pass at least one for"
            " each of two or more ranks"
        )
    parts = [rows[own[0] : own[-1] + 1] for own in np.array_split(range(len(rows)), size)]
    return Divided(len(rows), [rows, *parts])


def _has_rows(node: object) -> bool:
    if isinstance(node, list) and node and all(isinstance(item, list) for item in node):
        return all(isinstance(x, int) for item in node for x in item)  # These are rows of tokens.
    if isinstance(node, list | tuple):
        kinds = str if isinstance(node, tuple) else str | int | float
        return bool(node) and all(isinstance(item, kinds) for item in node)
    return isinstance(node, Tensor) and node.dim() > 0


def _is_scalar(leaf: object) -> bool:
    return isinstance(leaf, Tensor | str | int | float | None) and not _has_rows(leaf)
