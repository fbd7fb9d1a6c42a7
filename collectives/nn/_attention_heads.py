"""Trades a shard of the tokens for a share of the heads, and back again (Ulysses attention).

After the trade, every rank in a group has the same tokens, and therefore the same mask, so their
work is balanced whatever the documents are. Each trade is one all-to-all, whose chunks have shape
``(tokens, batch_size, features)``. The features are the query, key and value heads side by side.
Chunks are padded to the group's longest shard.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import batched
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from .._engine.autograd.asynchronous import start_gradient_exchange
from .._engine.autograd.communicate import communicate
from .._engine.endpoint import Endpoint
from .._operations.host_values import CallKey
from .._protocol.plan import Native, Plan, Spec, Transfer, axis_ranks
from .._utils.values import format_arguments
from ..topology._group import Group
from ._attention_ring import Saved
from ._attention_tiles import Shards, as_segments

_CACHED_DIVISIONS = 16

# ---- dividing the ranks and the heads ------------------------------------------------------------


class RankGrid(NamedTuple):
    """This rank's two groups, and where its head group's tokens are.

    Attributes:
        heads: The ranks that split the heads.
        ring: The ranks with the same heads as this one.
        ring_shards: The tokens that each position on the ring has after the trade.
        lengths: The number of tokens that each rank in ``heads`` has before it.
        pieces: The rank in ``heads`` and the rows of each of their segments, in global order.
        rows: Where each chunk's rows are after the trade, including some that serve as padding.
    """

    heads: Group
    ring: Group
    ring_shards: Shards
    lengths: list[int]
    pieces: list[tuple[int, slice]]
    rows: list[slice]


@lru_cache(maxsize=_CACHED_DIVISIONS)
def divide_ranks(group: Group, shards: Shards, count: int) -> RankGrid:
    """Let each run of ``count`` ranks split the heads."""
    ring_position, position = divmod(group.position, count)
    own = slice(ring_position * count, (ring_position + 1) * count)
    heads = replace(group, ranks=group.ranks[own], position=position)
    ring = replace(group, ranks=group.ranks[position::count], position=ring_position)
    ring_shards = tuple(map(_merge, batched(shards, count, strict=True)))

    segments = [(owner, x) for owner, shard in enumerate(shards[own]) for x in as_segments(shard)]
    segments.sort(key=lambda item: item[1].positions.start)
    pieces = [(owner, segment.local(segment.positions)) for owner, segment in segments]
    rows_by_owner: list[list[slice]] = [[] for _ in range(count)]
    start = 0
    for owner, segment in segments:  # A shard's segments are in global order too.
        stop = start + len(segment.positions)
        rows_by_owner[owner].append(slice(start, stop))
        start = stop
    lengths = [sum(map(len, shard)) for shard in shards[own]]
    rows = []
    for length, own_rows in zip(lengths, rows_by_owner, strict=True):
        rows += own_rows
        if length < max(lengths):
            rows.append(slice(max(lengths) - length))
    return RankGrid(heads, ring, ring_shards, lengths, pieces, rows)


def _merge(shards: Sequence[Sequence[range]]) -> tuple[range, ...]:
    """Return the shards' tokens in global order, as few ranges as possible."""
    merged: list[range] = []
    for positions in sorted((x for shard in shards for x in shard), key=lambda x: x.start):
        if merged and merged[-1].stop == positions.start:
            merged[-1] = range(merged[-1].start, positions.stop)
        else:
            merged.append(positions)
    return tuple(merged)


class HeadGrid(NamedTuple):
    """Assigns heads to ranks, so that every rank has whole key heads with equally large groups.

    The key heads are cut into ``blocks``, and each block goes to ``copies`` ranks, which divide its
    query heads. For example, 28 query heads and 4 key heads on 8 ranks make 4 blocks with 2 copies.
    Each key head's 7 query heads are padded to 8, so a rank gets 1 key head and 4 query heads.

    Attributes:
        key_heads: The total number of key heads.
        group_size: The total number of query heads for each key head.
        own_key_heads: The number of key heads on each rank, including any padding.
        own_group_size: Likewise, the number of query heads that it has for each of them.
    """

    key_heads: int
    group_size: int
    blocks: int
    copies: int
    own_key_heads: int
    own_group_size: int

    @property
    def own_heads(self) -> int:
        """The number of query heads on each rank."""
        return self.own_key_heads * self.own_group_size

    def by_rank(self, x: Tensor, *, is_key: bool) -> Tensor:
        """View a shard as ``(blocks, copies, tokens, batch, key heads, group, head_dim)``.

        This only copies ``x`` if it needs padding. Keys have one copy and a group of one.
        """
        copies, group_size = (1, 1) if is_key else (self.copies, self.own_group_size)
        x = x.unflatten(1, (self.key_heads, -1))
        missing_heads = self.blocks * self.own_key_heads - self.key_heads
        missing_queries = copies * group_size - x.size(2)
        if missing_heads or missing_queries:
            x = pad(x, (0, 0, 0, 0, 0, missing_queries, 0, missing_heads))
        x = x.unflatten(2, (copies, group_size)).unflatten(1, (self.blocks, self.own_key_heads))
        return x.permute(1, 3, 5, 0, 2, 4, 6)

    def as_ranks(self, chunks: Tensor, head_dim: int) -> Tensor:
        """View one tensor's features in all chunks with the dimensions of :meth:`by_rank`."""
        group_size = chunks.size(3) // (self.own_key_heads * head_dim)
        by_head = torch.unflatten(chunks, 3, (self.own_key_heads, group_size, head_dim))
        return torch.unflatten(by_head, 0, (self.blocks, self.copies))

    def to_shard(self, by_rank: Tensor, *, is_key: bool) -> Tensor:
        """Invert :meth:`by_rank`, adding up the copies of a key. Tokens are outermost in memory."""
        if is_key and self.copies > 1:
            wide = torch.promote_types(by_rank.dtype, torch.float32)
            by_rank = by_rank.sum(1, keepdim=True, dtype=wide).to(by_rank.dtype)
        padded = by_rank.permute(3, 2, 0, 4, 1, 5, 6).flatten(4, 5).flatten(2, 3)
        real = padded[:, :, : self.key_heads, : self.group_size]
        return real.flatten(2, 3).contiguous().transpose(1, 2)


@lru_cache
def divide_heads(heads: int, key_heads: int, ranks: int) -> HeadGrid:
    """Return the assignment with the least padding, and among those, the fewest copies of keys."""
    group_size = heads // key_heads
    grids = []
    for copies in range(1, ranks + 1):
        blocks, remainder = divmod(ranks, copies)
        if remainder == 0:
            own = (-(-key_heads // blocks), -(-group_size // copies))  # Ceiling division.
            grids.append(HeadGrid(key_heads, group_size, blocks, copies, *own))
    return min(grids, key=lambda grid: grid.own_heads)


# ---- the all-to-alls -----------------------------------------------------------------------------


class HeadExchange(NamedTuple):
    """Runs one call's trades. Its tensors have shape ``(batch_size, heads, tokens, head_dim)``."""

    endpoint: Endpoint
    ranks: RankGrid
    grid: HeadGrid
    call_key: CallKey
    is_dry_run: bool

    def stand_ins(self, query: Tensor, key: Tensor, value: Tensor) -> list[Tensor]:
        """Return uninitialized tensors with the shapes that :meth:`gather_inputs` will return."""
        tokens = sum(self.ranks.lengths)
        pairs = zip((query, key, value), self._head_counts(), strict=True)
        return [x.new_empty(len(x), heads, tokens, x.size(3)) for x, heads in pairs]

    def gather_inputs(self, query: Tensor, key: Tensor, value: Tensor) -> list[Tensor]:
        """Return this rank's heads for all of its group's tokens."""
        qkv = (query, key, value)
        head_dims = [x.size(3) for x in qkv]
        received = self._all_to_all(self._pack_heads(qkv))
        return self._join_tokens(received, head_dims)

    def scatter_output(self, output: Tensor, like: Tensor) -> Tensor:
        """Return all heads for this rank's tokens, in the memory layout of the query, ``like``."""
        received = self._all_to_all(self._cut_tokens([output]))
        (shard,) = self._unpack_heads(received, [output.size(3)])
        if shard.shape != like.shape:
            shard = shard.contiguous()
        elif not like.transpose(1, 2).is_contiguous():
            shard = torch.empty_like(like).copy_(shard)
        return shard.detach()  # Users couldn't modify a view in place.

    def gather_grad(self, grad: Tensor | None, saved: Saved) -> Tensor | None:
        """Run :meth:`scatter_output`'s backward pass. The result is ``None`` if all ranks' are."""
        sent = None if grad is None else self._pack_heads([grad])
        received = self._exchange_grads(sent, saved.query, [saved.output.size(3)])
        if received is None:
            return None
        (gathered,) = self._join_tokens(received, [saved.output.size(3)])
        return gathered

    def scatter_grads(
        self, grads: Sequence[Tensor | None], saved: Saved, *, has_grad: bool
    ) -> list[Tensor | None]:
        """Run :meth:`gather_inputs`' backward pass. ``has_grad`` is for this rank's own output."""
        grad_query, grad_key, grad_value = grads
        head_dims = [x.size(3) for x in saved[:3]]
        sent = None
        if grad_key is not None and grad_value is not None:
            if grad_query is None:
                grad_query = torch.zeros_like(saved.query)
            sent = self._cut_tokens([grad_query, grad_key, grad_value])
        received = self._exchange_grads(sent, saved.query, head_dims)
        if received is None:
            return [None, None, None]
        own_query, own_key, own_value = self._unpack_heads(received, head_dims)
        return [own_query if has_grad else None, own_key, own_value]

    # ---- between shards and chunks ---------------------------------------------------------------
    # The first tensor has query heads, and any others have key heads.

    def _head_counts(self) -> tuple[int, int, int]:
        return self.grid.own_heads, self.grid.own_key_heads, self.grid.own_key_heads

    def _widths(self, head_dims: Sequence[int]) -> list[int]:
        return [dim * heads for dim, heads in zip(head_dims, self._head_counts(), strict=False)]

    def _chunks_shape(self, batch_size: int, head_dims: Sequence[int]) -> tuple[int, ...]:
        lengths = self.ranks.lengths
        return len(lengths), max(lengths), batch_size, sum(self._widths(head_dims))

    def _own_features(self, chunks: Tensor, head_dims: Sequence[int]) -> list[Tensor]:
        """View each tensor's part of the chunks, without the rows that pad this rank's shard."""
        own_rows = chunks[:, : self.ranks.lengths[self.ranks.heads.position]]
        parts = own_rows.split(self._widths(head_dims), dim=3)
        return list(map(self.grid.as_ranks, parts, head_dims))

    def _pack_heads(self, shards: Sequence[Tensor]) -> Tensor:
        head_dims = [x.size(3) for x in shards]
        chunks = shards[0].new_empty(self._chunks_shape(len(shards[0]), head_dims))
        for index, part in enumerate(self._own_features(chunks, head_dims)):
            part.copy_(self.grid.by_rank(shards[index], is_key=index > 0))
        return chunks

    def _unpack_heads(self, chunks: Tensor, head_dims: Sequence[int]) -> list[Tensor]:
        parts = enumerate(self._own_features(chunks, head_dims))
        return [self.grid.to_shard(part, is_key=index > 0) for index, part in parts]

    # ---- between chunks and the group's tokens ---------------------------------------------------

    def _join_tokens(self, chunks: Tensor, head_dims: Sequence[int]) -> list[Tensor]:
        pieces = [chunks[owner, rows] for owner, rows in self.ranks.pieces]
        tokens = torch.cat(pieces or [chunks[0]])
        parts = tokens.split(self._widths(head_dims), dim=2)
        shapes = zip(parts, self._head_counts(), head_dims, strict=False)
        return [x.unflatten(2, (heads, dim)).permute(1, 2, 0, 3) for x, heads, dim in shapes]

    def _cut_tokens(self, tensors: Sequence[Tensor]) -> Tensor:
        parts = [x.permute(2, 0, 1, 3).flatten(2) for x in tensors]
        tokens = torch.cat(parts, dim=2) if len(parts) > 1 else parts[0]
        chunks = torch.cat([tokens[rows] for rows in self.ranks.rows] or [tokens])
        return torch.unflatten(chunks, 0, (len(self.ranks.lengths), max(self.ranks.lengths)))

    # ---- communicating ---------------------------------------------------------------------------

    def _plan(self, device: torch.device) -> Plan:
        is_native = self.endpoint.communicator.is_on_device_backend(device)
        return _plan_all_to_all(self.ranks.heads, self.grid, self.call_key, is_native=is_native)

    def _all_to_all(self, chunks: Tensor) -> Tensor:
        if self.is_dry_run:
            return chunks
        plan = self._plan(chunks.device)
        if plan.native is None:
            return torch.stack(list(communicate(self.endpoint, plan, chunks.unbind())))
        (received,) = communicate(self.endpoint, plan, [chunks])
        return received

    def _exchange_grads(
        self, chunks: Tensor | None, like: Tensor, head_dims: Sequence[int]
    ) -> Tensor | None:
        """Like :meth:`_all_to_all`, but ``None`` counts as zeros unless all ranks send it."""
        if self.is_dry_run:
            return chunks
        plan = self._plan(like.device)
        shape = self._chunks_shape(len(like), head_dims)
        sent: Sequence[Tensor | None] = [chunks] * len(plan.sends)
        if plan.native is None:
            shape = shape[1:]
            sent = sent if chunks is None else chunks.unbind()
        specs = [Spec(shape, like.dtype)] * len(sent)
        received = start_gradient_exchange(self.endpoint, plan, sent, specs, device=like.device)()
        if plan.native is not None:
            return received[0]
        if all(x is None for x in received):
            return None
        return torch.stack([like.new_zeros(shape) if x is None else x for x in received])


@lru_cache(maxsize=_CACHED_DIVISIONS)
def _plan_all_to_all(group: Group, grid: HeadGrid, call_key: CallKey, *, is_native: bool) -> Plan:
    # Padding could give different numbers of heads the same chunks, so compare them as well.
    heads = (grid.key_heads * grid.group_size, grid.key_heads)
    arguments = call_key.arguments + format_arguments(heads=heads)
    if is_native:
        whole = (Transfer(group.ranks[0]),)
        plan = Plan(call_key.name, whole, whole, arguments, collective=True)
        return plan._replace(native=Native("all_to_all"), ranks=axis_ranks(group))
    transfers = tuple(map(Transfer, group.ranks))
    return Plan(call_key.name, transfers, transfers, arguments, collective=True)
