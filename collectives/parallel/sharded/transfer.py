"""Moves rows from one layout to another. All functions here take and return plain local tensors.

These exchanges aren't on the token chain. All ranks build the same autograd graph around them, so
the backward pass already runs in the same order everywhere. That's why sharded tensors don't need
``join``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from ... import Exchange
from ...errors import ExchangeError
from .._core import CHANNELS_LAST, endpoint_of, send_and_receive, upcast, upload
from .layout import Integers, Layout, Split, overlay

# We copy up to this many runs with cat. Beyond that, we build an index and use index_select.
_MAX_CONCATENATED_RUNS = 16


def redistribute(local: Tensor, source: Layout, target: Layout) -> Tensor:
    """Return this rank's rows under ``target``. The result may alias ``local``."""
    if source is target or source == target:
        return local
    exchange = source.exchange
    destinations = destination_dims(source, target)
    for dim, old in sorted(source.splits.items()):
        new_dim = destinations.get(dim)
        if new_dim is None:
            local = _gather_rows(exchange, local, dim, old)
            continue
        new = target.splits[new_dim]
        if new_dim != dim:
            local = _all_to_all(exchange, local, dim, old, new_dim, new)
        elif new != old:
            local = _move_rows(exchange, local, dim, old, new)

    # For the remaining dimensions, this rank has all the rows and just drops the ones it doesn't
    # own.
    for dim, new in target.splits.items():
        if dim not in destinations.values():
            local = _take_local_rows(local, dim, new)
    return local


def destination_dims(source: Layout, target: Layout) -> dict[int, int]:
    """Map each sharded dimension in ``source`` to the one that replaces it in ``target``.

    The replacement is the dimension that ``target`` shards across the same ranks, unless ``source``
    still shards it across other ranks. Dimensions without a replacement are left out, and
    :func:`redistribute` gathers them.
    """
    if endpoint_of(source.exchange).communicator is not endpoint_of(target.exchange).communicator:
        return {}
    destinations = {}
    for dim, old in source.splits.items():
        for new_dim, new in target.splits.items():
            is_available = new_dim == dim or new_dim not in source.splits
            if is_available and old.group == new.group:
                destinations[dim] = new_dim
    return destinations


def sum_over(exchange: Exchange, local: Tensor, axes: Sequence[int]) -> Tensor:
    """Sum a tensor over mesh axes, rounding fp16 and bf16 only once."""
    total = upcast(local)
    with communicating():
        for axis in axes:
            total = exchange.all_reduce(total, axis=axis)
    return total.to(local.dtype)


@contextmanager
def communicating() -> Iterator[None]:
    """Run exchanges under ``no_grad``. If one fails, add the most likely cause to the error."""
    try:
        with torch.no_grad():
            yield
    except ExchangeError as error:
        error.args = (
            f"{error}\nThis exchange was part of an operation on a ShardedTensor. Every rank that"
            " shares the tensor must run that operation. For code that runs on one rank, such as"
            " logging or saving, first call collectives.parallel.full_tensor on all ranks.",
        )
        raise


def shape_with_rows(x: Tensor, dim: int, rows: int) -> list[int]:
    """Return the shape of ``x`` with the size of ``dim`` replaced by ``rows``."""
    shape = list(x.shape)
    shape[dim] = rows
    return shape


def memory_format_of(local: Tensor) -> torch.memory_format:
    """Return the memory format that best matches a shard. The shard doesn't have to be dense."""
    if local.dim() in CHANNELS_LAST and local.stride(1) == 1:
        return CHANNELS_LAST[local.dim()]
    return torch.contiguous_format


# ---- the three ways to redistribute one dimension ------------------------------------------------


def _gather_rows(exchange: Exchange, local: Tensor, dim: int, split: Split) -> Tensor:
    """Gather all rows along ``dim``.

    We start with the last mesh axis so that the rows arrive sorted by owner. For example, on a
    2 x 2 mesh with counts ``[[1, 2], [3, 4]]``, the first two ranks gather chunks of sizes
    ``[1, 2]`` and the other two gather ``[3, 4]``. Then all ranks gather ``[3, 7]`` along the first
    axis.
    """
    group = split.group
    counts = np.reshape(split.counts, group.shape)
    coordinates = np.unravel_index(group.position, group.shape)
    with communicating():
        for index in reversed(range(len(group.axes))):
            axis = group.mesh.axes[group.axes[index]]
            peer_count = group.shape[index]
            # The peers have the same coordinates as us on the earlier axes, and have already
            # gathered along the later ones.
            shared_coordinates = coordinates[:index]
            counts_by_peer = counts[shared_coordinates].reshape(peer_count, -1)
            sizes = counts_by_peer.sum(axis=1).tolist()
            local = exchange.all_gather(local, dim, axis=axis, sizes=sizes)
    return _to_global_order(local, dim, split.owners, split.lengths)


def _all_to_all(
    exchange: Exchange, local: Tensor, dim: int, old: Split, new_dim: int, new: Split
) -> Tensor:
    """Switch from sharding ``dim`` to sharding ``new_dim``."""
    group = old.group
    order = np.argsort(new.owners, kind="stable")
    starts = new.starts[order]
    lengths = new.lengths[order]
    by_receiver = _take(local, new_dim, starts, lengths)

    is_old_even = len(set(old.counts)) == 1
    is_new_even = len(set(new.counts)) == 1
    if is_old_even and is_new_even and len(group.axes) == 1:
        # All chunks have the same shape, so we can use a native collective if one is available.
        axis = group.axis_name
        with communicating():
            by_sender = exchange.all_to_all(by_receiver, new_dim, dim, axis=axis, shapes="same")
    else:
        blocks = by_receiver.split(new.counts, new_dim)
        # From each peer, we receive its rows along `dim`, limited to our rows along `new_dim`.
        own_block = blocks[group.position]
        shapes = [shape_with_rows(own_block, dim, count) for count in old.counts]
        sends = list(zip(group.ranks, blocks, strict=True))
        receives = list(zip(group.ranks, shapes, strict=True))
        with communicating():
            received = send_and_receive(
                exchange, "redistribute", sends, receives, like=local, dim=dim, new_dim=new_dim
            )
        by_sender = torch.cat(list(received), dim)
    return _to_global_order(by_sender, dim, old.owners, old.lengths)


def _move_rows(exchange: Exchange, local: Tensor, dim: int, old: Split, new: Split) -> Tensor:
    """Send only the rows whose owner changes.

    For example, going from counts ``[7, 3]`` to ``[5, 5]`` cuts the rows into three pieces::

        lengths      5 2 3
        senders      0 0 1
        receivers    0 1 1

    Rank 0 keeps the first piece and sends the second to rank 1, which prepends it to its own.
    """
    ranks = old.group.ranks
    own_position = old.group.position
    lengths, (senders, receivers) = overlay([old, new])
    is_outgoing = senders == own_position
    is_incoming = receivers == own_position
    local_lengths = lengths * is_outgoing
    local_starts = _starts(local_lengths)

    def rows_for(receiver: int) -> Tensor:
        pieces = is_outgoing & (receivers == receiver)
        return _take(local, dim, local_starts[pieces], lengths[pieces])

    outgoing_receivers = np.unique(receivers[is_outgoing]).tolist()
    sends = [
        (ranks[other], rows_for(other)) for other in outgoing_receivers if other != own_position
    ]
    expected = {}  # Keyed by the sender's position in the group.
    incoming_senders = senders[is_incoming]
    incoming_lengths = lengths[is_incoming]
    for sender in np.unique(incoming_senders).tolist():
        if sender != own_position:
            piece_lengths = incoming_lengths[incoming_senders == sender]
            row_count = int(piece_lengths.sum())
            expected[sender] = shape_with_rows(local, dim, row_count)

    receives = [(ranks[sender], shape) for sender, shape in expected.items()]
    with communicating():
        received = send_and_receive(
            exchange, "redistribute", sends, receives, like=local, dim=dim, size=old.size
        )

    blocks = dict(zip(expected, received, strict=True))
    blocks[own_position] = rows_for(own_position)
    sorted_blocks = [blocks[sender] for sender in sorted(blocks)]
    by_sender = concatenate_rows(sorted_blocks, dim)
    return _to_global_order(by_sender, dim, incoming_senders, incoming_lengths)


# ---- selecting runs ------------------------------------------------------------------------------


def concatenate_rows(chunks: list[Tensor], dim: int) -> Tensor:
    """Like ``torch.cat``, but skips the copy if there is only one chunk."""
    if len(chunks) == 1:
        return chunks[0]
    return torch.cat(chunks, dim)


def _take_local_rows(x: Tensor, dim: int, split: Split) -> Tensor:
    """Select this rank's rows from a tensor that has all of them."""
    runs = split.is_local
    starts = split.starts[runs]
    lengths = split.lengths[runs]
    return _take(x, dim, starts, lengths)


def _to_global_order(by_owner: Tensor, dim: int, owners: Integers, lengths: Integers) -> Tensor:
    """Put runs that are sorted by owner back into global order.

    With owners 0, 1, 0 and lengths 3, 5, 2, the runs start at 0, 5 and 3 in ``by_owner``.
    """
    order = np.argsort(owners, kind="stable")
    sorted_lengths = lengths[order]
    starts = np.empty_like(lengths)
    starts[order] = _starts(sorted_lengths)
    return _take(by_owner, dim, starts, lengths)


def _starts(lengths: Integers) -> Integers:
    """Return each run's starting index when runs of these lengths are concatenated."""
    return lengths.cumsum() - lengths


def _take(x: Tensor, dim: int, starts: Integers, lengths: Integers) -> Tensor:
    """Concatenate runs of ``x``. If they are adjacent, the result is a view."""
    if len(starts) == 0:
        return x.narrow(dim, 0, 0)
    total = int(lengths.sum())
    ends = starts + lengths
    next_starts = starts[1:]
    are_adjacent = np.array_equal(ends[:-1], next_starts)
    if are_adjacent:
        first_start = int(starts[0])
        return x.narrow(dim, first_start, total)

    if len(starts) <= _MAX_CONCATENATED_RUNS:
        runs = zip(starts.tolist(), lengths.tolist(), strict=True)
        chunks = [x.narrow(dim, start, length) for start, length in runs]
        return torch.cat(chunks, dim)

    # All rows in a run move by the same distance. For example, a run of 2 rows starting at 5 and a
    # run of 3 rows starting at 0 end up at 0 and 2. The distances are 5 and -2, so the index is
    # [0, 1, 2, 3, 4] + [5, 5, -2, -2, -2].
    run_distances = starts - _starts(lengths)
    row_distances = np.repeat(run_distances, lengths)
    rows = np.arange(total) + row_distances
    index = upload(torch.from_numpy(rows), x.device)
    return x.index_select(dim, index)
