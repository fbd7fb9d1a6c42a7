"""Fetches the rows beyond a shard that a stencil reads, differentiably.

Unlike ``Exchange.halo_exchange``, this knows the size of every shard. A halo may therefore be wider
than the neighboring shard, and a rank may need none of its own rows.

The rows that a rank needs are its *tile*. Take 6 rows on 2 ranks, and a convolution with a kernel
of 3 and a padding of 1. The first rank needs the rows -1 to 3, which come in three pieces::

    row      -1      0 1 2   3
    source   zeros   own     peer

The forward pass concatenates the pieces. The backward pass copies the gradient of the rank's own
rows, returns that of row 3 to the peer, and adds what the peer returns to that of row 2.
"""

from __future__ import annotations

from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import torch
from torch import Tensor

from .._core import disable_compile, send_and_receive
from .saving import call_without_saving
from .transfer import communicating, concatenate_rows, memory_format_of, shape_with_rows

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ... import Exchange
    from .layout import Split


class Piece(NamedTuple):
    """Consecutive rows of a tile that have the same source.

    Attributes:
        source: Where the rows come from.
        start: The index of the first row in the tile.
        rows: The indices of the rows in the shard of their owner.
    """

    source: Literal["own", "peer", "zeros"]
    start: int
    rows: range


class HaloGeometry(NamedTuple):
    """How this rank turns its shard into its tile, along one dimension.

    Attributes:
        dim: The negative dimension.
        size: The number of rows of the full tensor.
        row_count: The number of rows of the shard.
        pieces: The pieces of the tile, in their order.
        sent: The peer and the rows of the shard for each send.
        received: The peer and the number of rows for each piece that comes from a peer.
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
    """Return how this rank gets its tile, or ``None`` if the tile of every rank is its shard.

    Args:
        dim: The negative dimension.
        split: Gives each rank at most one run.
        needed: The global rows that each rank needs. They may span any number of shards.
        wraps: Whether rows outside of the tensor wrap around, at most once. Otherwise, they are 0.
    """
    positions = range(len(needed))
    owned = tuple(_only_run(split, position) for position in positions)
    if needed == owned:
        return None
    own_position = split.group.position
    shard = owned[own_position]
    tile = needed[own_position]
    # To wrap around, imagine a copy of the tensor on either side. One peer may send rows from two
    # of them, and both ends list these in the order of the copies.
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


def _only_run(split: Split, position: int) -> range:
    runs = split.ranges(position)
    if not runs:
        return range(0)
    return runs[0]


def _overlap(owned: range, shift: int, needed: range) -> range:
    """Return the local indices of the ``owned`` rows that are needed after adding ``shift``.

    If a rank owns the rows 5 to 9 of 10, and another one needs -2 to 4, then it sends its last two:

    >>> _overlap(range(5, 10), shift=-10, needed=range(-2, 5))
    range(3, 5)
    """
    first_row = owned.start + shift
    start = max(needed.start - first_row, 0)
    stop = min(needed.stop - first_row, len(owned))
    return range(start, stop)


def _filled_with_zeros(pieces: Sequence[Piece], row_count: int) -> tuple[Piece, ...]:
    """Add the rows at either end of a tile that no rank owns."""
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
    """Fetch this rank's tile, and apply ``function`` to it.

    Args:
        function: Maps the tile to the result.
        local: This rank's shard.
        exchange: The Exchange to communicate over.
        halos: One for each dimension, in the same order on all ranks.
    """
    tile = local
    fetched = []
    is_copied = False
    # Sending from a tile that has the halos of the earlier dimensions also passes the corners.
    for halo in halos:
        received = _fetch(tile, exchange, halo)
        tile = _Extend.apply(tile, exchange, halo, received)  # type: ignore[no-untyped-call]
        fetched.append((halo, received))
        if len(halo.pieces) > 1:  # A single piece is not concatenated.
            is_copied = True
    if not is_copied:
        return function(tile)
    # The preceding layer has usually saved the shard. Saving the tile too would add half to the
    # activations of a block of convolution, normalization and ReLU.
    rebuild = partial(_rebuild, fetched)
    return call_without_saving(function, tile, source=local, rebuild=rebuild)


def _fetch(x: Tensor, exchange: Exchange, halo: HaloGeometry) -> list[Tensor]:
    """Send the rows that the peers need, and return the pieces that they send."""
    dim = halo.dim
    data = x.detach()
    sends = [(peer, data.narrow(dim, rows.start, len(rows))) for peer, rows in halo.sent]
    receives = [(peer, shape_with_rows(x, dim, count)) for peer, count in halo.received]
    with communicating():
        received = send_and_receive(
            exchange, "halo_exchange", sends, receives, like=x, dim=dim, size=halo.size
        )
    # cat keeps a memory format only if all of its inputs have it.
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
    """Turn a shard into its tile again, from the pieces that the forward pass has received."""
    for halo, received in fetched:
        x = _join(x, halo, received)
    return x


def _fold(
    tile: Tensor, exchange: Exchange, halo: HaloGeometry, memory_format: torch.memory_format
) -> Tensor:
    """Return each row of all ranks' tiles to its owner, and sum them into a new shard."""
    dim = halo.dim
    shard = None
    sent = []
    terms = []
    for source, start, rows in halo.pieces:
        chunk = tile.narrow(dim, start, len(rows))
        if source == "peer":
            sent.append(chunk)
        elif source == "own":
            # Starting from a copy of a piece that spans the shard saves a fill and an addition.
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
    template = like.new_empty(()).expand(shape)  # Only zeros_like takes a memory format.
    return torch.zeros_like(template, memory_format=memory_format)


class _Extend(torch.autograd.Function):
    """Turns a shard into a tile, given the pieces that :func:`_fetch` has received for it."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, exchange: Exchange, halo: HaloGeometry, received: Sequence[Tensor]
    ) -> Tensor:
        ctx.exchange = exchange
        ctx.halo = halo
        ctx.memory_format = memory_format_of(x)
        ctx.set_materialize_grads(False)
        # Saving a tensor makes an activation checkpoint replay the same exchanges on all ranks.
        ctx.save_for_backward(x.new_empty(0))
        return _join(x, halo, received)

    @staticmethod
    @disable_compile
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, None, None, None]:
        _ = ctx.saved_tensors  # This starts the replay.
        if grad is None:  # No rank's loss depends on its tile.
            return None, None, None, None
        grad_x = _Fold.apply(grad, ctx.exchange, ctx.halo, ctx.memory_format)  # type: ignore[no-untyped-call]
        return grad_x, None, None, None


class _Fold(torch.autograd.Function):
    """The adjoint of ``_Extend``. Each is the other's backward, which gives all derivatives."""

    @staticmethod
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
    @disable_compile
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, None, None, None]:
        _ = ctx.saved_tensors
        if grad is None:
            return None, None, None, None
        received = _fetch(grad, ctx.exchange, ctx.halo)
        tile = _Extend.apply(grad, ctx.exchange, ctx.halo, received)  # type: ignore[no-untyped-call]
        return tile, None, None, None
