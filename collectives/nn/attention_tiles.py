"""Decomposition of an attention mask into tiles that fused kernels compute without a mask.

A causal or sliding-window mask is a band around the diagonal, and documents cut the band into
pieces. Each piece is covered by full rectangles and by square triangles along its two edges.
Masked regions get no tile. Everything here runs on the host.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Literal, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from torch import Tensor

TileMask = Literal["full", "lower", "upper"]


class Tile(NamedTuple):
    """A part of the attention matrix. Triangular tiles are square and include their diagonal."""

    batch: slice
    queries: slice
    keys: slice
    mask: TileMask


class Segment(NamedTuple):
    """Consecutive tokens of a shard. The token at global position p has index ``p - offset``."""

    positions: range
    offset: int

    def local(self, positions: range) -> slice:
        """Convert global positions to indices into the shard."""
        return slice(positions.start - self.offset, positions.stop - self.offset)


def plan_tiles(
    lengths: Sequence[int],
    rank: int,
    document_ids: Tensor | None,
    *,
    is_causal: bool,
    window_size: int | None,
    zigzag: bool,
    padding_attends: bool = False,
) -> list[list[Tile]]:
    """Return, for the keys of each rank, the tiles that the queries of ``rank`` attend to.

    ``lengths`` holds the shard length of each rank, and ``document_ids`` the concatenation of all
    ranks' document IDs, in rank order. With ``padding_attends``, the IDs mask only keys, like an
    ``attention_mask`` in transformers. The other arguments are those of ``ring_attention``.
    """
    left = sum(lengths) if window_size is None else window_size - 1
    right = 0 if is_causal else left
    shards = _shard_segments(lengths, zigzag=zigzag)
    tiles: list[list[Tile]] = [[] for _ in lengths]
    for batch, documents in _group_by_document(shards, lengths, document_ids):
        for document in documents:
            own = [segment for owner, segment in document if owner == rank]
            own = shards[rank] if padding_attends else own
            for source, keys in document:
                tiles[source] += [
                    Tile(batch, queries.local(rows), keys.local(columns), mask)
                    for queries in own
                    for rows, columns, mask in _band(queries.positions, keys.positions, left, right)
                    if rows and columns
                ]
    return tiles


def _shard_segments(lengths: Sequence[int], *, zigzag: bool) -> list[list[Segment]]:
    """Locate each rank's shard in the sequence. In zigzag order, a shard has two segments."""
    shards, front, back = [], 0, sum(lengths)
    for length in lengths:
        head = (length + 1) // 2 if zigzag else length
        tail = length - head
        first = Segment(range(front, front + head), front)
        second = Segment(range(back - tail, back), back - length)
        shards.append([segment for segment in (first, second) if segment.positions])
        front, back = front + head, back - tail
    return shards


def _group_by_document(
    shards: list[list[Segment]], lengths: Sequence[int], document_ids: Tensor | None
) -> Iterator[tuple[slice, list[list[tuple[int, Segment]]]]]:
    """Yield slices of the batch with their documents, each a list of ``(rank, segment)`` pairs."""
    segments = [(rank, segment) for rank, shard in enumerate(shards) for segment in shard]
    if document_ids is None:
        yield slice(None), [segments]
        return
    # Samples with the same document boundaries share their kernel calls.
    uniform = bool((document_ids == document_ids[:1]).all())
    for sample, row in enumerate(document_ids[:1] if uniform else document_ids):
        documents = defaultdict(list)
        ids_by_rank = row.split(list(lengths))
        for rank, segment in segments:
            segment_ids = ids_by_rank[rank][segment.local(segment.positions)]
            ids, counts = segment_ids.unique_consecutive(return_counts=True)
            bounds = accumulate(counts.tolist(), initial=segment.positions.start)
            for document, (start, stop) in zip(ids.tolist(), pairwise(bounds), strict=True):
                if document >= 0:
                    documents[document].append((rank, Segment(range(start, stop), segment.offset)))
        yield slice(None) if uniform else slice(sample, sample + 1), list(documents.values())


def _band(
    queries: range, keys: range, left: int, right: int
) -> Iterator[tuple[range, range, TileMask]]:
    """Cover the pairs with ``query - left <= key <= query + right``; some tiles may be empty."""
    start, end = max(queries.start, keys.start - right), min(queries.stop, keys.stop + left)
    while start < end:
        # Take a strip of queries in which each edge of the band is either diagonal or vertical.
        left_diagonal, right_diagonal = start - left > keys.start, start + right < keys.stop
        stop = end if left_diagonal else min(end, keys.start + left + 1)
        first_key, end_key = keys.start, keys.stop
        if right_diagonal:
            # Limiting its height to the band's width keeps the two triangles from overlapping.
            stop = min(stop, keys.stop - right, start + left + right + 1)
            end_key = start + right
            yield range(start, stop), range(end_key, stop + right), "lower"
        if left_diagonal:
            first_key = stop - 1 - left
            yield range(start, stop - 1), range(start - left, first_key), "upper"
        yield range(start, stop), range(first_key, end_key), "full"
        start = stop
