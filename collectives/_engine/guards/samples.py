"""Checks that the data loaders give the ranks along an axis the samples that a call needs.

Ranks that each have a piece of a sample, such as a tile, need the same samples. Ranks that each
have a piece of the batch need different ones. We can't tell from the values, so we look at the
samplers. This doesn't communicate.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch.distributed as dist

from ..._protocol.plan import Axis, find_group
from ..._utils.reporting import rank_error, see_docs
from ..._utils.samplers import RANDOM_SAMPLERS, find_sampler
from ..._utils.torch_internals import assume_constant_result
from ...errors import ExchangeMismatch
from ...topology._group import Group
from ..endpoint import Endpoint, find_endpoint

# Both fixes do more than silence this check. With just the right sampler, ranks could augment a
# sample differently, and with just check_samples = False, they'd join pieces of different samples.
_HINT = (
    "If you split entire samples, load them with DataLoader(SeededDataset(dataset),"
    " batch_sampler=global_batch_sampler(dataset, exchange, batch_size=..., shuffle=...,"
    " replicate=...)), giving a single process's batch size and every axis that splits them; if"
    " each rank has its own dataset of pieces, keep their order the same"
    " (use_distributed_sampler=False, and an equally seeded generator= to shuffle)."
    " For an unrelated loader, set exchange.check_samples = False."
    f" {see_docs('errors.md#different-samples')}"
)


@assume_constant_result
def check_same_samples(handle: str, operation: str, *axes: Axis) -> None:
    """Raise an error if a loader may give different samples to the ranks along one of ``axes``.

    This takes an endpoint's handle, so that Dynamo can run the check while tracing. The compiled
    graph repeats it, because the same graph may later run with another loader.
    """
    endpoint: Any = find_endpoint(handle)
    if not getattr(endpoint.owner(), "check_samples", False):
        return
    endpoint.set_compiled_check(operation, partial(check_same_samples, handle, operation, *axes))
    communicator = endpoint.communicator
    for loader in _find_loaders(endpoint):
        sampler = find_sampler(loader)
        shared_by = _ranks_with_same_samples(sampler)
        if not shared_by:
            continue
        for axis in axes:
            group = find_group(endpoint.topology, communicator.rank, axis, operation)
            if len(group.ranks) > 1 and _count_among(endpoint, group, shared_by) < len(group.ranks):
                raise rank_error(
                    communicator,
                    operation,
                    f"a {type(sampler).__name__} may give different samples to the ranks along"
                    f" {group.axis_name!r}",
                    _HINT,
                    kind=ExchangeMismatch,
                )


def repeats_batch(endpoint: Endpoint, group: Group, batch_size: int) -> bool:
    """Return whether ``batch_size`` samples are a full batch that others in ``group`` also load.

    We assume that fewer samples are a slice of the batch, so a short last batch isn't checked. If
    we can only see the sampler, we don't know the batch's size, so any number of samples counts.
    """
    for loader in _find_loaders(endpoint):
        sampler = find_sampler(loader)
        if _count_among(endpoint, group, getattr(sampler, "shared_by", ())) > 1:
            loaded = getattr(sampler, "local_batch_size", None)
            if loaded is None:
                loaded = min(getattr(loader, "batch_size", None) or 1, len(sampler))
            if batch_size >= loaded:
                return True
    return False


def _find_loaders(endpoint: Endpoint) -> list[object]:
    """Return the framework's loaders whose samplers we can see, or else our own samplers."""
    samplers = endpoint.communicator.samplers
    # A loss may not have an adapter, but the Exchange that the user passed to the sampler does.
    endpoints = {endpoint, *filter(None, map(find_endpoint, samplers.values()))}
    loaders = [loader for x in endpoints for loader in x.settings.adapter.loaders()]
    return [loader for loader in loaders if find_sampler(loader) is not None] or list(samplers)


def _ranks_with_same_samples(sampler: Any) -> Sequence[int]:
    """Return the global ranks that are sure to get this rank's samples, or ``()`` if unknown."""
    if hasattr(sampler, "shared_by"):  # This is one of our samplers.
        return sampler.shared_by  # type: ignore[no-any-return]
    if not dist.is_initialized():
        return ()
    # The global generator may differ across ranks by the time a sampler shuffles with it.
    is_unseeded = isinstance(sampler, RANDOM_SAMPLERS) and sampler.generator is None
    if is_unseeded or getattr(sampler, "num_replicas", None) == dist.get_world_size():
        return [dist.get_rank()]
    return ()


def _count_among(endpoint: Endpoint, group: Group, global_ranks: Sequence[int]) -> int:
    """Return how many of these global ranks are in ``group``."""
    global_rank_of = endpoint.communicator.connection.global_ranks
    return len({global_rank_of[rank] for rank in group.ranks}.intersection(global_ranks))
