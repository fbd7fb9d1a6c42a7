"""Checks that the ranks' first batches match the ``samples=`` argument of ``rank_local``."""

from __future__ import annotations

import numbers
import zlib
from collections import defaultdict

import numpy as np
from torch import Tensor

from .._operations.host_values import CallKey, gather_integers
from .._protocol.plan import find_group
from .._training.initial_values import has_dense_values
from .._utils.reporting import Ranked, rank_error, see_docs
from .._utils.values import checksum, leaves
from ..errors import CollectivesError, ExchangeMismatch
from ..exchange import Exchange
from ..topology._group import full_group
from .selection import Selection, ShardPlacement


def compare_batches(
    batch: object, selection: Selection, placement: ShardPlacement, exchange: Exchange
) -> None:
    """Raise on all ranks if their batches don't match ``samples=``. All ranks must call this.

    Without a Trainer, ``batch`` is the arguments passed to DDP.
    """
    if selection.samples == "own" or placement.num_shards == 1:
        return
    local_checksum = _batch_checksum(batch, selection)

    # Group the ranks by replica position. Ranks with the same position lie along the shard axis and
    # together make up one copy of the model.
    positions, checksums = gather_integers(
        exchange, CallKey("compare_batches"), [placement.replicas.position, local_checksum]
    )
    models: defaultdict[int, dict[int, int]] = defaultdict(dict)
    for rank, (position, value) in enumerate(zip(positions, checksums, strict=True)):
        if value:
            models[position][rank] = value
    for by_rank in models.values():
        are_equal = len(set(by_rank.values())) == 1
        if selection.samples == "same" and not are_equal:
            problem = f'ranks {list(by_rank)} got different first batches, but samples="same"'
            hint = see_docs("errors.md#different-samples")
        elif selection.samples == "split" and are_equal and len(by_rank) == placement.num_shards:
            problem = f'ranks {list(by_rank)} got the same first batch, but samples="split"'
            hint = (
                'If the ranks should get the same batch, pass samples="same", or "own" if this is'
                " just a warm-up. Otherwise, give each rank an equal share of the indices or the"
                " stream."
                f" {see_docs('errors.md#duplicate-samples')}"
            )
        else:
            continue
        raise rank_error(exchange, "rank_local", problem, hint, kind=ExchangeMismatch)


def compare_evaluation_batches(batch: object, selection: Selection, exchange: Exchange) -> None:
    """Raise an error if ranks that should have the same samples are evaluating different ones.

    We only compare ranks along the shard axis, since another replica's loader could be empty.
    """
    if selection.samples != "same":
        return
    group = full_group(exchange.topology, exchange.rank)
    if selection.axis is not None:
        group = find_group(exchange.topology, exchange.rank, selection.axis, "rank_local")
    local_checksum = _batch_checksum(batch, selection)
    (checksums,) = gather_integers(
        exchange, CallKey("compare_evaluation_batches"), [local_checksum], group
    )
    if len({value for value in checksums if value}) > 1:
        problem = f"ranks {list(group.ranks)} got different evaluation batches"
        raise different_samples_error(selection, exchange, problem)


def different_samples_error(selection: Selection, where: Ranked, problem: str) -> CollectivesError:
    """Return the error for a loader that splits its samples although ``samples="same"``."""
    replicate = "exchange.topology.axes" if selection.axis is None else repr(selection.axis)
    return rank_error(
        where,
        "rank_local",
        f'{problem}, but samples="same"',
        "If these samples reach the shards, pass"
        f" sampler=collectives.distributed_sampler(dataset, exchange, replicate={replicate}) to"
        ' every DataLoader, with shuffle=False for evaluation. Otherwise, pass samples="own" to'
        " rank_local, which turns off this check.",
        kind=ExchangeMismatch,
    )


def _batch_checksum(batch: object, selection: Selection) -> int:
    """Return a batch's checksum, or 0 if we can't read enough of it to check ``samples=``."""
    sums = [_checksum(leaf) for leaf in leaves(batch) if leaf is not None]
    # A checksum of 0 marks a value that we can't read. One readable value can prove that batches
    # differ, but proving that they're equal requires reading all of them.
    is_comparable = any(sums) if selection.samples == "same" else bool(sums) and all(sums)
    return zlib.crc32(repr(sums).encode()) if is_comparable else 0


def _checksum(leaf: object) -> int:
    """Return a positive checksum of a value, or 0 if it cannot be read."""
    if isinstance(leaf, Tensor) and has_dense_values(leaf):
        return 1 + checksum([leaf])
    if isinstance(leaf, str | bytes | numbers.Number | np.ndarray | np.generic):
        array = np.asarray(leaf)
        if not array.dtype.hasobject:  # For object arrays, the bytes are just pointers.
            return 1 + zlib.crc32(array.tobytes())
    return 0
