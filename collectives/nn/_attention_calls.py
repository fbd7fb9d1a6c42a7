"""Turns the tiles of ring attention into kernel calls.

In general, each tile is one call. Short documents and narrow windows give many small tiles, whose
launches would take longer than their computation. Where there is a variable-length kernel, such
tiles are *packed*: their rows are laid end to end, and one call treats each tile as a sequence.

For example, causal documents of 3, 2 and 4 tokens in one shard are three lower triangles. Packed,
they are one causal call on the tokens 0 to 8, whose sequences have the bounds ``[0, 3, 5, 9]``.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from torch import Tensor

from .._utils.capture import upload
from .._utils.torch_internals import disable_dispatch_modes
from ._attention_kernels import PackedLengths
from ._attention_tiles import MaskPattern, Tile, TileMask, plan_tiles

if TYPE_CHECKING:
    from collections.abc import Sequence

# All layers of a step share a few plans, one for each kind of mask.
_CACHED_PLANS = 16
# The backward kernel pads its workspace by 128 rows per sequence. A call may therefore have one
# sequence for every 64 tokens of the shard, within these bounds. CUDA sets the upper one.
_TOKENS_PER_SEQUENCE = 64
_MIN_SEQUENCE_LIMIT = 128
_MAX_SEQUENCE_LIMIT = 65535


class TokenRows(NamedTuple):
    """Selects tokens from tensors of shape ``(batch_size, heads, seq_len, ...)``.

    The fields are either slices, or the sample and the index of each token. In the second case,
    the selected tokens form a batch of one.
    """

    samples: slice | Tensor
    tokens: slice | Tensor

    def read(self, x: Tensor) -> Tensor:
        """Return the rows of ``x``, as a view if possible."""
        rows = x[self.samples, :, self.tokens]
        if isinstance(self.tokens, slice):
            return rows
        return rows.transpose(0, 1).unsqueeze(0)

    def write_back(self, x: Tensor, rows: Tensor) -> None:
        """Update ``x`` after a result of :meth:`read` has been modified in place."""
        if not isinstance(self.tokens, slice):
            tokens_first = rows[0].transpose(0, 1)
            x[self.samples, :, self.tokens] = tokens_first

    def add(self, x: Tensor, summand: Tensor) -> None:
        """Add to the rows of ``x``."""
        rows = self.read(x)
        rows.add_(summand)
        self.write_back(x, rows)


class KernelCall(NamedTuple):
    """One tile, or several packed ones. No query and no key occurs in it twice."""

    queries: TokenRows
    keys: TokenRows
    mask: TileMask
    packed: PackedLengths | None = None


@lru_cache(maxsize=_CACHED_PLANS)
def plan_calls(
    pattern: MaskPattern, batch_size: int, pack_stream: torch.cuda.Stream | None
) -> list[list[KernelCall]]:
    """Return the calls for the keys at each position on the ring.

    Args:
        pattern: The mask.
        batch_size: The number of samples.
        pack_stream: The stream on which packed calls will run, or None if tiles must not be packed.
            Their indices are copied to the device on this stream, so no other may use them.
    """
    plan = []
    if pack_stream is None:
        for tiles in plan_tiles(pattern):
            calls = [_single_call(tile) for tile in tiles]
            plan.append(calls)
        return plan

    device = pack_stream.device
    token_count = batch_size * pattern.lengths[pattern.position]
    max_sequences = token_count // _TOKENS_PER_SEQUENCE
    max_sequences = max(max_sequences, _MIN_SEQUENCE_LIMIT)
    max_sequences = min(max_sequences, _MAX_SEQUENCE_LIMIT)
    # A selective checkpoint would expect these copies again, when the plan is already cached.
    with disable_dispatch_modes():
        for tiles in plan_tiles(pattern):
            packs = _find_packs(tiles, batch_size, max_sequences)
            calls = [_packed_call(pack, batch_size, device) for pack in packs]
            plan.append(calls)
    return plan


def _single_call(tile: Tile) -> KernelCall:
    queries = TokenRows(tile.batch, tile.queries)
    keys = TokenRows(tile.batch, tile.keys)
    return KernelCall(queries, keys, tile.mask)


def _find_packs(tiles: Sequence[Tile], batch_size: int, max_sequences: int) -> list[list[Tile]]:
    """Group the tiles into packs, each of which becomes one call of at most ``max_sequences``."""
    all_samples = range(batch_size)
    packs = []
    for chain in _find_chains(tiles):
        # A tile is one sequence for each of its samples.
        samples = all_samples[chain[0].batch]
        max_tiles = max(max_sequences // len(samples), 1)
        for start in range(0, len(chain), max_tiles):
            stop = start + max_tiles
            packs.append(chain[start:stop])
    return packs


def _find_chains(tiles: Sequence[Tile]) -> list[list[Tile]]:
    """Append each tile to the first list whose last tile it can follow, or start a new list."""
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
    """Return whether a tile has the mask of another, and only later queries and keys."""
    if last.mask != tile.mask:
        return False
    if last.batch != tile.batch:  # The tiles are ordered by sample.
        return True
    has_later_queries: bool = last.queries.stop <= tile.queries.start
    has_later_keys: bool = last.keys.stop <= tile.keys.start
    return has_later_queries and has_later_keys


class _Span(NamedTuple):
    """The queries or the keys of one tile in one sample."""

    sample: int
    tokens: range


def _packed_call(tiles: Sequence[Tile], batch_size: int, device: torch.device) -> KernelCall:
    """Return the call in which each sample of each tile is one sequence."""
    if len(tiles) == 1:
        return _single_call(tiles[0])

    mask = tiles[0].mask
    is_reversed = mask == "upper"
    if is_reversed:  # Reversing both queries and keys turns this triangle into a lower one.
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
    return KernelCall(query_rows, key_rows, mask, packed)


def _rows_of(spans: Sequence[_Span], device: torch.device) -> TokenRows:
    """Select the tokens of several spans. Consecutive documents of one sample need no copy."""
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
    # Both rows are uploaded in one copy.
    table = np.stack([np.concatenate(samples), np.concatenate(indices)])
    on_device = upload(torch.from_numpy(table), device)
    return TokenRows(samples=on_device[0], tokens=on_device[1])
