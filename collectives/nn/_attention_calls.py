"""Turns ring attention's tiles into kernel calls.

Normally, each tile gets its own call. But short documents and narrow windows produce many small
tiles, and launching their kernels would take longer than the computation itself. If a
variable-length kernel is available, we *pack* these tiles: their tokens are concatenated, and a
single call treats each tile as a separate sequence.

For example, with a causal mask, a shard containing documents of 3, 2 and 4 tokens has three lower
triangles. Packing turns them into one causal call on tokens 0 to 8, with sequence boundaries
``[0, 3, 5, 9]``.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import batched, pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from .._utils.capture import upload
from .._utils.torch_internals import disable_dispatch_modes
from ._attention_kernels import PackedLengths, as_batch, tokens_first
from ._attention_tiles import MaskPattern, Tile, TileMask, count_hops, plan_tiles

# A small cache is enough, since all layers in a step share a few plans, one per kind of mask.
_CACHED_PLANS = 16
# The backward kernel pads its workspace by 128 rows per sequence. To bound that memory, a call may
# pack at most (shard length / 64) sequences. We clamp this limit to the range below, whose maximum
# is imposed by CUDA.
_TOKENS_PER_SEQUENCE = 64
_MIN_SEQUENCE_LIMIT = 128
_MAX_SEQUENCE_LIMIT = 65535


class TokenRows(NamedTuple):
    """Selects tokens from tensors of shape ``(batch_size, heads, seq_len, ...)``.

    The fields are either both slices, or both tensors that give each token's sample and index. With
    tensors, the selected tokens are returned as a batch of size one.
    """

    samples: slice | Tensor
    tokens: slice | Tensor

    def read(self, x: Tensor) -> Tensor:
        """Return the selected tokens from ``x``, as a view if possible."""
        rows = x[self.samples, :, self.tokens]
        if isinstance(self.tokens, slice):
            return rows
        return as_batch(rows)

    def write_back(self, x: Tensor, rows: Tensor) -> None:
        """Write ``rows``, which came from :meth:`read` and was then modified, back into ``x``.

        If :meth:`read` returned a view, ``x`` is already up to date and this does nothing.
        """
        if not isinstance(self.tokens, slice):
            x[self.samples, :, self.tokens] = tokens_first(rows)

    def add(self, x: Tensor, summand: Tensor) -> None:
        """Add ``summand`` to the selected tokens in ``x``, in place."""
        rows = self.read(x)
        rows.add_(summand)
        self.write_back(x, rows)


class KernelCall(NamedTuple):
    """A call that computes one tile or multiple packed tiles. No query or key appears twice."""

    queries: TokenRows
    keys: TokenRows
    mask: TileMask
    packed: PackedLengths | None = None
    window_size: int | None = None  # A window that the packed kernel applies in addition to mask.


class Schedule(NamedTuple):
    """One rank's work for a mask. Each list is indexed by a block's position on the ring.

    Attributes:
        calls: The kernel calls on each block of keys.
        lengths: The number of keys in each block.
        hops: How far each block has to go around the ring.
    """

    calls: list[list[KernelCall]]
    lengths: list[int]
    hops: list[int]


@lru_cache(maxsize=_CACHED_PLANS)
def plan_calls(
    pattern: MaskPattern, batch_size: int, pack_stream: torch.cuda.Stream | None
) -> Schedule:
    """Return the kernel calls for each block of keys, and how far to send it.

    Args:
        pattern: The attention mask.
        batch_size: The number of samples.
        pack_stream: The stream that packed calls will run on, or None to disable packing. The
            calls' indices are copied to the device on this stream, so it isn't safe to use them on
            any other.
    """
    tiles_by_block = plan_tiles(pattern)
    if pack_stream is None:
        calls = [[_single_call(tile) for tile in tiles] for tiles in tiles_by_block]
        return Schedule(calls, pattern.lengths, count_hops(pattern))

    device = pack_stream.device
    token_count = batch_size * pattern.lengths[pattern.position]
    max_sequences = token_count // _TOKENS_PER_SEQUENCE
    max_sequences = max(max_sequences, _MIN_SEQUENCE_LIMIT)
    max_sequences = min(max_sequences, _MAX_SEQUENCE_LIMIT)
    calls = []
    # Packing copies indices to the device. Hide those copies from selective checkpointing, which
    # would expect them again during recomputation, when the plan is already cached.
    with disable_dispatch_modes():
        for tiles in tiles_by_block:
            packs = _find_packs(tiles, batch_size, max_sequences)
            calls.append([_packed_call(pack, pattern, batch_size, device) for pack in packs])
    return Schedule(calls, pattern.lengths, count_hops(pattern))


def _single_call(tile: Tile) -> KernelCall:
    queries = TokenRows(tile.batch, tile.queries)
    keys = TokenRows(tile.batch, tile.keys)
    return KernelCall(queries, keys, tile.mask)


def _find_packs(tiles: Sequence[Tile], batch_size: int, max_sequences: int) -> list[Sequence[Tile]]:
    """Group the tiles into packs, each forming one call of at most ``max_sequences`` sequences."""
    all_samples = range(batch_size)
    packs: list[Sequence[Tile]] = []
    for chain in _find_chains(tiles):
        # Each tile counts as one sequence per sample.
        samples = all_samples[chain[0].batch]
        max_tiles = max(max_sequences // len(samples), 1)
        packs += batched(chain, max_tiles, strict=False)
    return packs


def _find_chains(tiles: Sequence[Tile]) -> list[list[Tile]]:
    """Group the tiles into chains, i.e. lists of tiles that can be packed into one call.

    Each tile is appended to the first chain whose last tile it can follow. If there's no such
    chain, it starts a new one.
    """
    chains: list[list[Tile]] = []
    for tile in tiles:
        for chain in chains:
            if _can_follow(chain[-1], tile):
                chain.append(tile)
                break
        else:
            chains.append([tile])
    return chains


def _can_follow(last: Tile, tile: Tile) -> bool:
    """Return whether ``tile`` has the same mask as ``last`` and its queries and keys come later."""
    if last.mask != tile.mask:
        return False
    if last.batch != tile.batch:  # The tiles are ordered by sample.
        return True
    has_later_queries: bool = last.queries.stop <= tile.queries.start
    has_later_keys: bool = last.keys.stop <= tile.keys.start
    return has_later_queries and has_later_keys


class _Span(NamedTuple):
    """A tile's queries or keys within a single sample."""

    sample: int
    tokens: range


def _packed_call(
    tiles: Sequence[Tile], pattern: MaskPattern, batch_size: int, device: torch.device
) -> KernelCall:
    """Return a single call that treats each sample in each tile as a separate sequence."""
    mask = tiles[0].mask
    window_size = None
    if mask == "window":
        mask = "lower" if pattern.is_causal else "full"
        window_size = pattern.window_size
    elif len(tiles) == 1:
        return _single_call(tiles[0])

    is_reversed = mask == "upper"
    if is_reversed:  # Reversing the queries and keys turns an upper triangle into a lower one.
        mask = "lower"
    all_samples = range(batch_size)
    queries = []
    keys = []
    for tile in tiles:
        query_tokens = range(tile.queries.start, tile.queries.stop)
        key_tokens = range(tile.keys.start, tile.keys.stop)
        if is_reversed:
            query_tokens = query_tokens[::-1]
            key_tokens = key_tokens[::-1]
        for sample in all_samples[tile.batch]:
            queries.append(_Span(sample, query_tokens))
            keys.append(_Span(sample, key_tokens))

    packed = PackedLengths.on_device(
        queries=[len(span.tokens) for span in queries],
        keys=[len(span.tokens) for span in keys],
        device=device,
    )
    query_rows = _rows_of(queries, device)
    key_rows = _rows_of(keys, device)
    return KernelCall(query_rows, key_rows, mask, packed, window_size)


def _rows_of(spans: Sequence[_Span], device: torch.device) -> TokenRows:
    """Select the tokens in ``spans``, using slices to avoid a copy if they're contiguous."""
    first = spans[0]
    last = spans[-1]
    are_adjacent = all(
        previous.sample == span.sample and previous.tokens.stop == span.tokens.start
        for previous, span in pairwise(spans)
    )
    if are_adjacent and first.tokens.step == 1:
        return TokenRows(
            samples=slice(first.sample, first.sample + 1),
            tokens=slice(first.tokens.start, last.tokens.stop),
        )

    samples = []
    indices = []
    for sample, tokens in spans:
        samples.append(np.full(len(tokens), sample))
        indices.append(np.arange(tokens.start, tokens.stop, tokens.step))
    # Stack the two index arrays so that we can upload them in a single copy.
    table = np.stack([np.concatenate(samples), np.concatenate(indices)])
    on_device = upload(torch.from_numpy(table), device)
    return TokenRows(samples=on_device[0], tokens=on_device[1])
