"""Splits an attention mask into tiles that fused kernels can compute without an explicit mask.

A causal or sliding-window mask is a band around the diagonal, and document boundaries cut that band
into pieces. We cover each piece with full rectangles, plus triangles (half-masked square tiles)
along its two edges. Masked-out regions don't get a tile. Everything here runs on the host.

For example, take 8 tokens on 2 ranks in zigzag order, with a causal mask. Rank 0 has tokens 0, 1, 6
and 7. Its queries need one triangle for its own keys and one rectangle for rank 1's keys::

    query    keys 0 1 6 7    keys 2 3 4 5
      0           x . . .         . . . .
      1           x x . .         . . . .
      6           x x x .         x x x x
      7           x x x x         x x x x
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Literal, NamedTuple

import numpy as np
from torch import Tensor

type TileMask = Literal["full", "lower", "upper", "window"]
# The global positions of each rank's tokens, in the order in which it stores them.
type Shards = tuple[tuple[range, ...], ...]
# Run-length encoded IDs, as (ID, length) pairs. E.g. 5, 5, 5, -1 becomes (5, 3), (-1, 1).
type Runs = tuple[tuple[int, int], ...]
type Documents = tuple[Runs, ...]  # The runs of each sample.

_CACHED_SHARDS = 16


class MaskPattern(NamedTuple):
    """Everything that determines one rank's tiles. See ``ring_attention`` for the options.

    Attributes:
        shards: The keys at each position on the ring.
        position: The ring position of the rank that owns the queries.
        documents: The documents in the full sequence, or None if each sample is a single document.
        padding_attends: Whether padding tokens still attend to other tokens. If so, ``documents``
            only masks keys, like ``attention_mask`` in transformers.
        has_window_kernel: Whether a kernel can compute a "window" tile, which is a square on the
            diagonal with the entire band in it.
    """

    shards: Shards
    position: int
    is_causal: bool = False
    window_size: int | None = None
    documents: Documents | None = None
    padding_attends: bool = False
    has_window_kernel: bool = False

    @property
    def lengths(self) -> list[int]:
        """The number of keys at each position on the ring."""
        return [sum(map(len, shard)) for shard in self.shards]

    def band(self) -> tuple[int, int]:
        """Return how many keys a query can attend to on its left and right, besides its own."""
        left = sum(self.lengths) if self.window_size is None else self.window_size - 1
        return left, 0 if self.is_causal else left


class Tile(NamedTuple):
    """A region of the attention matrix. Triangular tiles are square and include the diagonal."""

    batch: slice
    queries: slice
    keys: slice
    mask: TileMask


class Segment(NamedTuple):
    """Consecutive tokens in a shard. Global position ``p`` is at local index ``p - offset``."""

    positions: range
    offset: int

    def local(self, positions: range) -> slice:
        """Convert global positions to indices into the shard."""
        start = positions.start - self.offset
        stop = positions.stop - self.offset
        return slice(start, stop)


class _GlobalTile(NamedTuple):
    """A possibly empty tile, expressed in global positions."""

    queries: range
    keys: range
    mask: TileMask


class _Document(NamedTuple):
    """A document's location: the samples it appears in, and its ranges of token positions."""

    batch: slice
    spans: list[range]


def find_documents(document_ids: Tensor) -> Documents:
    """Run-length encode IDs of shape ``(batch_size, seq_len)``.

    The IDs must be on the CPU and in global order.
    """
    samples = []
    for row in document_ids:
        ids, lengths = row.unique_consecutive(return_counts=True)
        runs = zip(ids.tolist(), lengths.tolist(), strict=True)
        samples.append(tuple(runs))
    return tuple(samples)


def in_global_order(shards: Sequence[Tensor], *, zigzag: bool) -> Tensor:
    """Reassemble the original sequence from shards of shape ``(batch_size, length)``."""
    lengths = tuple(shard.size(1) for shard in shards)
    batch_size = len(shards[0])
    sequence = shards[0].new_empty(batch_size, sum(lengths))
    segments_by_shard = map(as_segments, locate_shards(lengths, zigzag=zigzag))
    for shard, segments in zip(shards, segments_by_shard, strict=True):
        for segment in segments:
            positions = segment.positions
            in_sequence = slice(positions.start, positions.stop)
            in_shard = segment.local(positions)
            sequence[:, in_sequence] = shard[:, in_shard]
    return sequence


def plan_tiles(pattern: MaskPattern) -> list[list[Tile]]:
    """Return the tiles to compute for each block of keys, indexed by position on the ring."""
    has_band = pattern.is_causal or pattern.window_size is not None
    if not has_band and pattern.documents is None:
        # This is the only case where the number of queries may differ from the number of keys.
        everything = slice(None)
        full_tile = Tile(batch=everything, queries=everything, keys=everything, mask="full")
        return [[full_tile] for _ in pattern.shards]

    shards = list(map(as_segments, pattern.shards))
    band = pattern.band()
    tiles: list[list[Tile]] = [[] for _ in shards]
    for document in _locate_documents(pattern):
        queries = shards[pattern.position]
        if not pattern.padding_attends:
            queries = _within(document.spans, queries)
        if not queries:
            continue
        for source, shard in enumerate(shards):
            keys = _within(document.spans, shard)
            for tile in _cover(pattern, band, document.batch, queries, keys):
                _append_joined(tiles[source], tile)
    return tiles


def count_hops(pattern: MaskPattern) -> list[int]:
    """Return how many hops each block of keys makes until no later rank can attend to it."""
    size = len(pattern.shards)
    left, right = pattern.band()
    has_mask = pattern.documents is not None or pattern.window_size is not None or pattern.is_causal
    if size == 1 or not has_mask:
        return [size - 1] * size
    # With padding_attends, any query may attend to any document.
    documents = _locate_documents(
        pattern._replace(documents=None) if pattern.padding_attends else pattern
    )
    extents = [(spans[0].start, spans[-1].stop) for _, spans in documents]
    starts, stops = np.array(extents, dtype=np.int64).reshape(-1, 2).T
    segments = [(i, x.start, x.stop) for i, shard in enumerate(pattern.shards) for x in shard]
    owners, query_starts, query_stops = np.array(segments, dtype=np.int64).reshape(-1, 3).T
    counts = [0] * size
    for source, key_start, key_stop in segments:
        overlaps = (starts < key_stop) & (stops > key_start)
        if overlaps.any():
            # This range covers all the queries that may attend to these keys.
            start = max(key_start - right, int(starts[overlaps].min()))
            stop = min(key_stop + left, int(stops[overlaps].max()))
            readers = owners[(query_starts < stop) & (query_stops > start)]
            counts[source] = int(((readers - source) % size).max(initial=counts[source]))
    return counts


# ---- locating tokens -----------------------------------------------------------------------------


@lru_cache(maxsize=_CACHED_SHARDS)
def locate_shards(lengths: tuple[int, ...], *, zigzag: bool) -> Shards:
    """Locate each rank's shard in the sequence.

    In zigzag order, the ranks take turns. Each takes the *head* of its shard from the front of the
    remaining sequence and the *tail* from the back.

    Example:
        >>> locate_shards((4, 3), zigzag=True)
        ((range(0, 2), range(5, 7)), (range(2, 4), range(4, 5)))
    """
    shards = []
    front = 0
    back = sum(lengths)
    for length in lengths:
        head_length = (length + 1) // 2 if zigzag else length
        head = range(front, front + head_length)
        tail = range(back - (length - head_length), back)
        shards.append(tuple(filter(None, (head, tail))))
        front = head.stop
        back = tail.start
    return tuple(shards)


def as_segments(shard: Sequence[range]) -> list[Segment]:
    """Add each range's location within its shard."""
    segments = []
    index = 0
    for positions in shard:
        segments.append(Segment(positions, offset=positions.start - index))
        index += len(positions)
    return segments


def _locate_documents(pattern: MaskPattern) -> Iterator[_Document]:
    """Yield the documents of all samples, ordered by sample."""
    samples = pattern.documents
    if samples is None:
        full_sequence = range(sum(pattern.lengths))
        yield _Document(batch=slice(None), spans=[full_sequence])
        return

    if len(set(samples)) == 1:  # Samples with the same documents share their kernel calls.
        yield from _documents_from_runs(samples[0], batch=slice(None))
        return
    for index, runs in enumerate(samples):
        yield from _documents_from_runs(runs, batch=slice(index, index + 1))


def _documents_from_runs(runs: Runs, batch: slice) -> list[_Document]:
    """Group runs that have the same ID into one document. Negative IDs are padding."""
    spans_by_id = defaultdict(list)
    start = 0
    for document_id, length in runs:
        stop = start + length
        if document_id >= 0:
            spans_by_id[document_id].append(range(start, stop))
        start = stop
    return [_Document(batch, spans) for spans in spans_by_id.values()]


def _within(spans: Sequence[range], segments: Sequence[Segment]) -> list[Segment]:
    """Return the portions of the segments that overlap any of the spans."""
    overlaps = []
    for positions, offset in segments:
        for span in spans:
            start = max(span.start, positions.start)
            stop = min(span.stop, positions.stop)
            if start < stop:
                overlap = range(start, stop)
                overlaps.append(Segment(overlap, offset))
    return overlaps


# ---- covering the band ---------------------------------------------------------------------------


def _cover(
    pattern: MaskPattern,
    band: tuple[int, int],
    batch: slice,
    queries: Sequence[Segment],
    keys: Sequence[Segment],
) -> Iterator[Tile]:
    """Yield the tiles that cover one document's queries and keys."""
    left, right = band
    for key_segment in keys:
        for query_segment in queries:
            rows = query_segment.positions
            columns = key_segment.positions
            pieces: Iterable[_GlobalTile] = _band(rows, columns, left=left, right=right)
            if pattern.has_window_kernel and rows == columns:
                pieces = [_GlobalTile(rows, columns, "window")]
            for piece in pieces:
                if not piece.queries or not piece.keys:
                    continue
                yield Tile(
                    batch=batch,
                    queries=query_segment.local(piece.queries),
                    keys=key_segment.local(piece.keys),
                    mask=piece.mask,
                )


def _band(queries: range, keys: range, *, left: int, right: int) -> Iterator[_GlobalTile]:
    """Tile the region where ``query - left <= key <= query + right``. Some tiles may be empty.

    We cut the queries into strips so that, within a strip, each edge of the band is either diagonal
    or vertical. An edge is vertical where the band runs into the start or end of ``keys``. For
    example, with ``left=4`` and ``right=0``, the strip for queries 5 to 7 has an upper triangle, a
    full rectangle and a lower triangle::

        query    keys 0 1 2 3 4 5 6 7
          5           . u u f f l . .
          6           . . u f f l l .
          7           . . . f f l l l
    """
    width = left + right + 1
    # Queries outside start:end don't attend to any of these keys.
    start = max(queries.start, keys.start - right)
    end = min(queries.stop, keys.stop + left)
    while start < end:
        # The band's edges in the strip's first row. They may fall outside the range of keys.
        left_edge = start - left
        right_edge = start + right
        is_left_diagonal = left_edge > keys.start
        is_right_diagonal = right_edge < keys.stop

        # End this strip of queries where an edge of the band switches between vertical and
        # diagonal.
        stop = end
        if not is_left_diagonal:
            stop = min(stop, keys.start + left + 1)
        if is_right_diagonal:
            stop = min(stop, keys.stop - right)
            # Limiting the height to the band's width keeps the two triangles from overlapping.
            stop = min(stop, start + width)
        strip = range(start, stop)
        height = len(strip)

        # The rectangle covers the keys that the triangles don't.
        full_start = keys.start
        full_stop = keys.stop
        if is_right_diagonal:
            full_stop = right_edge
            lower_keys = range(right_edge, right_edge + height)
            yield _GlobalTile(strip, lower_keys, "lower")
        if is_left_diagonal:
            full_start = left_edge + height - 1
            upper_keys = range(left_edge, full_start)
            yield _GlobalTile(strip[:-1], upper_keys, "upper")
        full_keys = range(full_start, full_stop)
        yield _GlobalTile(strip, full_keys, "full")
        start = stop


# ---- joining tiles -------------------------------------------------------------------------------


def _append_joined(tiles: list[Tile], tile: Tile) -> None:
    """Append a tile, merging it with the preceding tiles whenever they form a larger tile.

    This helps with zigzag shards, whose two segments are far apart in the sequence but adjacent in
    memory.
    """
    while tiles:
        joined = _join_rectangles(tiles[-1], tile)
        absorbed = 1
        if joined is None and len(tiles) >= 2:
            top, corner = tiles[-2:]
            joined = _join_triangles(top, corner, bottom=tile)
            absorbed = 2
        if joined is None:
            break
        del tiles[-absorbed:]
        tile = joined
    tiles.append(tile)


def _join_rectangles(first: Tile, second: Tile) -> Tile | None:
    """Merge two rectangles if the second is directly below or to the right of the first."""
    are_rectangles = first.mask == second.mask == "full"
    if not are_rectangles or first.batch != second.batch:
        return None

    is_below = first.queries.stop == second.queries.start
    if is_below and first.keys == second.keys:
        queries = _spanning(first.queries, second.queries)
        return first._replace(queries=queries)

    is_to_the_right = first.keys.stop == second.keys.start
    if is_to_the_right and first.queries == second.queries:
        keys = _spanning(first.keys, second.keys)
        return first._replace(keys=keys)
    return None


def _join_triangles(top: Tile, corner: Tile, bottom: Tile) -> Tile | None:
    """Merge two consecutive lower triangles and the rectangle in the corner between them.

    The result looks like this, where t is ``top``, c is ``corner`` and b is ``bottom``::

        t . . .
        t t . .
        c c b .
        c c b b
    """
    are_triangles = top.mask == bottom.mask == "lower"
    if not are_triangles or top.batch != bottom.batch:
        return None
    is_below = top.queries.stop == bottom.queries.start
    is_to_the_right = top.keys.stop == bottom.keys.start
    if not is_below or not is_to_the_right:
        return None
    gap = Tile(top.batch, queries=bottom.queries, keys=top.keys, mask="full")
    if corner != gap:
        return None
    queries = _spanning(top.queries, bottom.queries)
    keys = _spanning(top.keys, bottom.keys)
    return Tile(top.batch, queries, keys, "lower")


def _spanning(first: slice, last: slice) -> slice:
    return slice(first.start, last.stop)
