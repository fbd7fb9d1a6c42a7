"""Recovers the dataset indices of the batches that a loader yielded, or raises if it can't.

A loader doesn't record which indices it used, so we iterate over its sampler again. We can only
rely on getting the same indices from the few sampler classes this module recognizes, and we can
only match batches to outputs if no output is missing. In all other cases, we raise an error.
"""

from __future__ import annotations

import inspect
import operator
import zlib
from collections.abc import Iterable, Sequence
from typing import Any, cast

import numpy as np
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SequentialSampler,
    Subset,
)

from .._utils.reporting import see_docs
from ..exchange import Adapter
from .batch_sampler import GlobalBatchSampler
from .columns import SampleError
from .even_steps import loader_length
from .sampler import ReplicatedSampler

PASS_IDS_HINT = (
    "pass ids= instead of loader=, with an integer or string that identifies each sample in the"
    " full dataset (the result is sorted by id)"
)
_UNKNOWN_ORDER_HINT = f"To fix this, {PASS_IDS_HINT}."
SEE_IDS = see_docs("errors.md#unidentified-samples")

# Lightning's DistributedSampler subclasses. Their "dataset" wraps the sampler that they split
# across ranks.
_DISTRIBUTED_SAMPLER_WRAPPERS = ("DistributedSamplerWrapper", "UnrepeatedDistributedSamplerWrapper")


def find_indices(
    outputs: Sequence[Any], loader: Any, adapter: Adapter
) -> tuple[list[int | list[int]], DistributedSampler[Any] | None]:
    """Return each batch's dataset indices, and the ``DistributedSampler`` if there is one.

    With ``batch_size=None``, each entry is a single index instead of a list.

    Raises:
        SampleError: If we can't be sure that these indices correspond to ``outputs``.
    """
    sampler = _find_sampler(loader)
    distributed = _check_sampler(sampler)
    # Unless the framework runs the loop, we can't tell when iteration over the loader started or
    # how many batches were read.
    scheduled = adapter.count_batches(loader)

    if distributed is not None and distributed.shuffle and scheduled is None:
        # Fabric's loader wrapper advances the sampler's epoch every time it's iterated. Always
        # reject these loaders, rather than working the first time and failing the second.
        inner = inspect.unwrap(loader)
        is_from_fabric = unwrap_lightning_data(inner) is not inner
        # A Trainer starts its training loader's workers before calling set_epoch, so even epoch 0
        # can't be trusted. Only adapters for frameworks that run the loop override count_batches.
        runs_loop = type(adapter).count_batches is not Adapter.count_batches
        may_be_reshuffled = distributed.epoch != 0 or runs_loop or is_from_fabric
        if may_be_reshuffled:
            problem = "the sampler shuffles, and its epoch may have changed since the pass began"
            raise SampleError(problem, f"Use shuffle=False for evaluation, or {PASS_IDS_HINT}.")

    if isinstance(sampler, GlobalBatchSampler):  # Don't start a new epoch.
        sampler = sampler._batches(sampler.find_epoch(sampler.sampler.position.epoch))
    steps = [_to_indices(keys) for keys in sampler]
    _check_nothing_dropped(outputs, len(steps), loader)
    _check_count(outputs, len(steps[:scheduled]))
    return steps, distributed


def describe_dataset(dataset: Any) -> str:
    """Describe a dataset without loading any samples, so that ranks can compare their datasets."""
    if not isinstance(dataset, Subset):
        return f"{len(dataset)} samples"
    indices = np.asarray(dataset.indices, dtype=np.int64)
    checksum = zlib.crc32(indices.tobytes())
    return f"Subset #{checksum:08x} with {len(dataset)} of {describe_dataset(dataset.dataset)}"


def unwrap_lightning_data(wrapper: Any) -> Any:
    """Unwrap a loader or sampler from one of Lightning's order-preserving wrappers.

    Any other object is returned unchanged. If Lightning renames the private attribute that we read,
    the wrapper is also returned unchanged.
    """
    attributes = {  # private Lightning API
        "_FabricDataLoader": "_dataloader",
        "_IndexBatchSamplerWrapper": "_batch_sampler",
        "_DatasetSamplerWrapper": "_sampler",
    }
    attribute = attributes.get(type(wrapper).__name__)
    return wrapper if attribute is None else getattr(wrapper, attribute, wrapper)


def _find_sampler(loader: Any) -> Any:
    """Return the sampler that yields a loader's dataset keys for each step."""
    loader = unwrap_lightning_data(loader)
    if hasattr(loader, "__wrapped__"):  # even_steps preserves the order.
        return _find_sampler(loader.__wrapped__)
    if not iterates_like(loader, DataLoader):
        raise SampleError(
            f"expected a single plain DataLoader, got {type(loader).__name__}",
            _UNKNOWN_ORDER_HINT,
        )
    if isinstance(loader.dataset, IterableDataset):
        raise SampleError("an IterableDataset has no indices to sort by", _UNKNOWN_ORDER_HINT)
    if loader.num_workers > 0 and not loader.in_order:
        raise SampleError(
            "with in_order=False, the order of the batches is unknown",
            _UNKNOWN_ORDER_HINT,
        )
    if loader.batch_sampler is None:
        return loader.sampler
    return unwrap_lightning_data(loader.batch_sampler)


def _check_sampler(sampler: Any) -> DistributedSampler[Any] | None:
    """Check that a sampler's order is reproducible. Return its ``DistributedSampler``, if any."""
    name = type(sampler).__name__
    if isinstance(sampler, GlobalBatchSampler) and not sampler.sampler.is_sampler:
        return _as_distributed_sampler(sampler)
    if iterates_like(sampler, BatchSampler):
        return _check_sampler(sampler.sampler)
    if iterates_like(sampler, SequentialSampler, list, tuple, range):
        return None
    if name in _DISTRIBUTED_SAMPLER_WRAPPERS:
        _check_sampler(unwrap_lightning_data(sampler.dataset))
    elif not iterates_like(sampler, DistributedSampler):
        raise SampleError(
            f"cannot determine the order of the samples from {name}",
            _UNKNOWN_ORDER_HINT,
        )
    return cast("DistributedSampler[Any]", sampler)


def _as_distributed_sampler(sampler: GlobalBatchSampler) -> DistributedSampler[Any]:
    """Return a sampler with the same options as ``sampler``, for comparing them across ranks."""
    order = sampler.sampler
    options = ReplicatedSampler[Any](
        order.dataset, sampler.num_replicas, sampler.rank, order.shuffle, order.seed
    )
    options.set_epoch(order.position.epoch)
    return options


def iterates_like(candidate: object, *classes: Any) -> bool:
    """Return whether an object uses the ``__iter__`` method of one of ``classes``."""
    method = getattr(type(candidate), "__iter__", None)
    return any(method is known.__iter__ for known in classes)


def _to_indices(keys: Any) -> int | list[int]:
    if isinstance(keys, Iterable) and getattr(keys, "ndim", 1) > 0:
        return [operator.index(key) for key in keys]
    return operator.index(keys)


def _check_count(outputs: Sequence[Any], count: int) -> None:
    # With mode="max_size", even_steps adds extra steps with no batch, so allow trailing Nones.
    has_too_many = any(output is not None for output in outputs[count:])
    if len(outputs) < count or has_too_many:
        raise SampleError(
            f"got {len(outputs)} outputs for {count} batches",
            "Append one output per batch, and clear the list before each pass, including after the"
            f" sanity check. {SEE_IDS}",
        )


def _check_nothing_dropped(outputs: Sequence[Any], count: int, loader: Any) -> None:
    """Raise an error if ``even_steps`` ended the loop before the sampler's ``count`` batches."""
    if not outputs:
        return  # Avoid len(), which communicates if an even_steps loader hasn't been iterated yet.
    has_ended_early = len(outputs) < count
    if has_ended_early and len(outputs) == loader_length(loader):
        raise SampleError(
            f"even_steps dropped {count - len(outputs)} of {count} batches",
            'Pass mode="max_size" to even_steps to keep them. When a rank gets None as its batch,'
            " it should make the same exchanges with empty tensors.",
        )
