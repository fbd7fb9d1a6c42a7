"""Differentiably fetches the rows that a stencil reads from outside this rank's shard.

Unlike ``Exchange.halo_exchange``, this module has access to the size of every shard. That means a
halo can be wider than the neighboring shard, and a rank might not need any of its own rows.

We call the rows that a rank needs its *tile*. For example, take 6 rows on 2 ranks and a convolution
with kernel size 3 and padding 1. The first rank needs rows -1 to 3, which come in three pieces::

    row      -1      0 1 2   3
    source   zeros   own     peer

The forward pass concatenates the pieces. The backward pass copies the gradient of the rank's own
rows and sends row 3's gradient back to the peer. It then adds the gradient it receives from the
peer to row 2's gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import accumulate, pairwise
from typing import Any, Literal, NamedTuple, override

import torch
from torch import Tensor

from ... import Exchange
from .._core import disable_compile, send_and_receive
from .layout import Split
from .saving import call_without_saving
from .transfer import communicating, concatenate_rows, memory_format_of, shape_with_rows


class Piece(NamedTuple):
    """Consecutive rows of a tile that have the same source.

    Attributes:
        source: Where the rows come from.
        start: The position in the tile where the piece starts.
        rows: The rows' local indices in their owner's shard.
    """

    source: Literal["own", "peer", "zeros"]
    start: int
    rows: range


class HaloGeometry(NamedTuple):
    """Describes how this rank builds its tile from its shard, along one dimension.

    Attributes:
        dim: The dimension, as a negative index.
        size: The number of rows in the full tensor.
        row_count: The number of rows in this rank's shard.
        pieces: The tile's pieces, in order.
        sent: A ``(peer, local rows)`` pair for each send.
        received: A ``(peer, number of rows)`` pair for each piece that comes from a peer.
    """

    dim: int
    size: int
    row_count: int
    pieces: tuple[Piece, ...]
    sent: tuple[tuple[int, range], ...]
    received: tuple[tuple[int, int], ...]


@lru_cache(maxsize=1024)
def plan_halo(
    dim: int, split: Split, needed: tuple[range, ...], *, wraps: bool = False
) -> HaloGeometry | None:
    """Plan how to build this rank's tile. Return ``None`` if every rank only needs its shard.

    Args:
        dim: The dimension, as a negative index.
        split: The dimension's split. It must give each rank one run, in rank order.
        needed: The global rows that each rank needs. They may span any number of shards.
        wraps: Whether out-of-bounds rows wrap around (at most once). If not, they're zeros.
    """
    owned = rows_by_rank(split)
    if needed == owned:
        return None
    own_position = split.group.position
    shard = owned[own_position]
    tile = needed[own_position]
    # To handle wraparound, imagine a copy of the tensor on each side. A peer may send rows from two
    # of these copies, so the sender and receiver both list the messages in left-to-right order of
    # the copies.
    shifts = [0]
    if wraps:
        shifts = [-split.size, 0, split.size]

    pieces = []
    sent = []
    received = []
    for shift in shifts:
        for position, peer in enumerate(split.group.ranks):
            peer_shard = owned[position]
            peer_tile = needed[position]
            incoming = _overlap(peer_shard, shift, tile)
            first_row = peer_shard.start + shift + incoming.start
            start_in_tile = first_row - tile.start
            if position == own_position:
                if incoming:
                    pieces.append(Piece("own", start_in_tile, incoming))
                continue

            if incoming:
                pieces.append(Piece("peer", start_in_tile, incoming))
                received.append((peer, len(incoming)))
            outgoing = _overlap(shard, shift, peer_tile)
            if outgoing:
                sent.append((peer, outgoing))

    return HaloGeometry(
        dim=dim,
        size=split.size,
        row_count=split.count,
        pieces=_filled_with_zeros(pieces, len(tile)),
        sent=tuple(sent),
        received=tuple(received),
    )


def rows_by_rank(split: Split) -> tuple[range, ...]:
    """Return each rank's rows. ``split`` must give each rank one run, in rank order."""
    bounds = accumulate(split.counts, initial=0)
    return tuple(range(start, stop) for start, stop in pairwise(bounds))


def _overlap(owned: range, shift: int, needed: range) -> range:
    """Return the local indices of the ``owned`` rows that fall in ``needed`` when shifted.

    For example, if a rank owns rows 5 to 9 out of 10 and a peer needs rows -2 to 4, the rank sends
    its last two rows:

    >>> _overlap(range(5, 10), shift=-10, needed=range(-2, 5))
    range(3, 5)
    """
    first_row = owned.start + shift
    start = max(needed.start - first_row, 0)
    stop = min(needed.stop - first_row, len(owned))
    return range(start, stop)


def _filled_with_zeros(pieces: Sequence[Piece], row_count: int) -> tuple[Piece, ...]:
    """Add zero pieces for any rows at either end of the tile that no rank owns."""
    if not pieces:
        return (Piece("zeros", 0, range(row_count)),)
    first = pieces[0]
    last = pieces[-1]
    stop = last.start + len(last.rows)
    before = Piece("zeros", start=0, rows=range(first.start))
    after = Piece("zeros", start=stop, rows=range(row_count - stop))
    all_pieces = (before, *pieces, after)
    return tuple(piece for piece in all_pieces if piece.rows)


# ---- building tiles ------------------------------------------------------------------------------


def apply_with_halos(
    function: Callable[[Tensor], Tensor],
    local: Tensor,
    exchange: Exchange,
    halos: Sequence[HaloGeometry],
) -> Tensor:
    """Fetch this rank's tile and apply ``function`` to it.

    Args:
        function: Computes the result from the tile.
        local: This rank's shard.
        exchange: The Exchange to communicate over.
        halos: One halo per dimension, in the same order on all ranks.
    """
    tile = local
    fetched = []
    is_copied = False
    # Each dimension sends from a tile that already includes the earlier dimensions' halos, which
    # takes care of the corners.
    for halo in halos:
        received = _fetch(tile, exchange, halo)
        tile = _Extend.apply(tile, exchange, halo, received)
        fetched.append((halo, received))
        if len(halo.pieces) > 1:  # A tile with a single piece doesn't need a copy.
            is_copied = True
    if not is_copied:
        return function(tile)
    # The previous layer has usually saved the shard for backward already. Saving the tile as well
    # would increase the activation memory of a conv-norm-ReLU block by half.
    rebuild = partial(_rebuild, fetched)
    return call_without_saving(function, tile, source=local, rebuild=rebuild)


def _fetch(x: Tensor, exchange: Exchange, halo: HaloGeometry) -> list[Tensor]:
    """Send the peers the rows they need, and return the pieces received from them."""
    dim = halo.dim
    data = x.detach()
    sends = [(peer, data.narrow(dim, rows.start, len(rows))) for peer, rows in halo.sent]
    receives = [(peer, shape_with_rows(x, dim, count)) for peer, count in halo.received]
    with communicating():
        received = send_and_receive(
            exchange, "halo_exchange", sends, receives, like=x, dim=dim, size=halo.size
        )
    # torch.cat only preserves a memory format if all of its inputs use it.
    memory_format = memory_format_of(x)
    return [rows.to(memory_format=memory_format) for rows in received]


def _join(x: Tensor, halo: HaloGeometry, received: Sequence[Tensor]) -> Tensor:
    """Concatenate the pieces of a tile."""
    dim = halo.dim
    remaining = iter(received)
    chunks = []
    for source, _, rows in halo.pieces:
        if source == "own":
            chunk = x.narrow(dim, rows.start, len(rows))
        elif source == "peer":
            chunk = next(remaining)
        else:
            chunk = _zeros(x, dim, len(rows), memory_format_of(x))
        chunks.append(chunk)
    return concatenate_rows(chunks, dim)


def _rebuild(fetched: Sequence[tuple[HaloGeometry, Sequence[Tensor]]], x: Tensor) -> Tensor:
    """Rebuild a tile from its shard and the pieces that were received during forward."""
    for halo, received in fetched:
        x = _join(x, halo, received)
    return x


def _fold(
    tile: Tensor, exchange: Exchange, halo: HaloGeometry, memory_format: torch.memory_format
) -> Tensor:
    """Send every row of each rank's tile back to its owner, which sums them into a new shard."""
    dim = halo.dim
    shard = None
    sent = []
    terms = []
    for source, start, rows in halo.pieces:
        chunk = tile.narrow(dim, start, len(rows))
        if source == "peer":
            sent.append(chunk)
        elif source == "own":
            # If a piece covers the entire shard, cloning it saves a zero fill and an addition.
            spans_shard = len(rows) == halo.row_count
            if shard is None and spans_shard:
                shard = chunk.clone(memory_format=memory_format)
            else:
                terms.append((rows, chunk))
    if shard is None:
        shard = _zeros(tile, dim, halo.row_count, memory_format)

    sends = [(peer, chunk) for (peer, _), chunk in zip(halo.received, sent, strict=True)]
    receives = [(peer, shape_with_rows(tile, dim, len(rows))) for peer, rows in halo.sent]
    with communicating():
        received = send_and_receive(
            exchange, "halo_exchange", sends, receives, like=tile, dim=dim, size=halo.size
        )
    terms += [(rows, term) for (_, rows), term in zip(halo.sent, received, strict=True)]
    for rows, term in terms:
        target = shard.narrow(dim, rows.start, len(rows))
        target.add_(term)
    return shard


def _zeros(like: Tensor, dim: int, row_count: int, memory_format: torch.memory_format) -> Tensor:
    shape = shape_with_rows(like, dim, row_count)
    # Unlike new_zeros, zeros_like accepts a memory format.
    template = like.new_empty(()).expand(shape)
    return torch.zeros_like(template, memory_format=memory_format)


class _Extend(torch.autograd.Function):
    """Builds a tile from a shard and the pieces that :func:`_fetch` received."""

    @staticmethod
    @override
    def forward(
        ctx: Any, x: Tensor, exchange: Exchange, halo: HaloGeometry, received: Sequence[Tensor]
    ) -> Tensor:
        ctx.exchange = exchange
        ctx.halo = halo
        ctx.memory_format = memory_format_of(x)
        ctx.set_materialize_grads(False)
        # Save a dummy tensor so that activation checkpointing replays the same exchanges on all
        # ranks.
        ctx.save_for_backward(x.new_empty(0))
        return _join(x, halo, received)

    @staticmethod
    @override
    @disable_compile
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, None, None, None]:
        _ = ctx.saved_tensors  # Triggers recomputation if we're inside an activation checkpoint.
        if grad is None:  # The loss doesn't depend on the tile on any rank.
            return None, None, None, None
        grad_x = _Fold.apply(grad, ctx.exchange, ctx.halo, ctx.memory_format)
        return grad_x, None, None, None


class _Fold(torch.autograd.Function):
    """The adjoint of ``_Extend``.

    Each is the other's backward pass, so derivatives of any order work.
    """

    @staticmethod
    @override
    def forward(
        ctx: Any,
        tile: Tensor,
        exchange: Exchange,
        halo: HaloGeometry,
        memory_format: torch.memory_format,
    ) -> Tensor:
        ctx.exchange = exchange
        ctx.halo = halo
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(tile.new_empty(0))
        return _fold(tile, exchange, halo, memory_format)

    @staticmethod
    @override
    @disable_compile
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, None, None, None]:
        _ = ctx.saved_tensors
        if grad is None:
            return None, None, None, None
        received = _fetch(grad, ctx.exchange, ctx.halo)
        tile = _Extend.apply(grad, ctx.exchange, ctx.halo, received)
        return tile, None, None, None
