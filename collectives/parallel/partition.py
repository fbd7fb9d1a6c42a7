"""Partitions the rows of a field across ranks, and fetches rows from other shards.

The rows of a rank depend only on the global size. Tensors of equal size are therefore always
aligned, as skip connections require, and ranks never need to exchange their shard sizes.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from ..autograd.communicate import communicate
from ..engine.messages import Spec
from ..engine.plan import Plan, Transfer
from ..operations.halo import recompute_padding

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ..exchange import Exchange


class Split(NamedTuple):
    """Divides ``size`` rows evenly among the ``ranks`` along one mesh axis."""

    size: int
    axis: int
    ranks: tuple[int, ...]
    position: int  # The index of this rank in `ranks`.

    def rows(self) -> list[range]:
        """Return the rows that each rank owns."""
        bounds = [self.size * i // len(self.ranks) for i in range(len(self.ranks) + 1)]
        return [range(start, stop) for start, stop in pairwise(bounds)]

    def local_rows(self) -> range:
        """Return the rows that this rank owns."""
        return self.rows()[self.position]


@dataclass(frozen=True)
class Partition:
    """Maps the sharded dimensions to their splits. Dimensions are negative, as in broadcasting."""

    exchange: Exchange
    splits: Mapping[int, Split]

    def resized(self, sizes: Mapping[int, int]) -> Partition:
        """Return the partition of a tensor with different global sizes."""
        splits = {dim: split._replace(size=sizes[dim]) for dim, split in self.splits.items()}
        return Partition(self.exchange, splits)

    def moved(self, new_dims: Mapping[int, int]) -> Partition:
        """Renumber the sharded dimensions, dropping those that are not in ``new_dims``."""
        return Partition(self.exchange, {new: self.splits[old] for old, new in new_dims.items()})

    def has_empty_shards(self) -> bool:
        """Return whether a sharded dimension has fewer rows than ranks."""
        return any(split.size < len(split.ranks) for split in self.splits.values())

    def gather(self, local: Tensor) -> Tensor:
        """Return the full tensor on every rank."""
        for dim, split in self.splits.items():
            sizes = [len(rows) for rows in split.rows()]
            local = self.exchange.all_gather(local, dim, axis=split.axis, sizes=sizes)
        return local

    def sum(self, local: Tensor) -> Tensor:
        """Sum a tensor over all ranks that share the field."""
        for split in self.splits.values():
            local = self.exchange.all_reduce(local, axis=split.axis)
        return local

    def apply_to_rows(
        self,
        function: Callable[[Tensor], Tensor],
        local: Tensor,
        needed: Mapping[int, Sequence[range]],
    ) -> Tensor:
        """Fetch the rows that this rank needs from their owners, and apply ``function`` to them.

        ``needed[dim]`` lists the global rows that each rank along that dimension needs. They may
        span any number of shards, and rows outside of the field wrap around.
        """
        fetched: dict[int, list[Tensor | range]] = {}

        def assemble(x: Tensor) -> Tensor:
            for dim, pieces in fetched.items():
                parts = [take_rows(x, dim, p) if isinstance(p, range) else p for p in pieces]
                x = torch.cat(parts, dim) if len(parts) > 1 else parts[0]
            return x

        # The exchange runs even if it is empty, so that data-parallel replicas with inputs of
        # different sizes keep the same sequence numbers.
        for dim in self.splits:
            fetched[dim] = self._fetch(assemble(local), dim, needed[dim])
        if all(len(pieces) == 1 for pieces in fetched.values()):  # Nothing is copied.
            return function(assemble(local))
        return recompute_padding(lambda x: function(assemble(x)), local)

    def _fetch(self, x: Tensor, dim: int, needed: Sequence[range]) -> list[Tensor | range]:
        """Return this rank's needed rows in order, as received tensors and row ranges of ``x``."""
        split = self.splits[dim]
        owned, rank = split.local_rows(), self.exchange.rank
        # The empty placeholder gives the exchange a backward pass on ranks that transfer nothing.
        sends = {Transfer(None): x.new_empty(0)}
        receives = {Transfer(None): Spec((0,), x.dtype)}
        pieces: list[Transfer | range] = []
        for channel, shift in enumerate((-split.size, 0, split.size)):
            for peer, peer_owns, peer_needs in zip(split.ranks, split.rows(), needed, strict=True):
                transfer = Transfer(peer, channel)
                if peer != rank and (rows := _overlap(owned, shift, peer_needs)):
                    sends[transfer] = take_rows(x, dim, rows)
                if rows := _overlap(peer_owns, shift, needed[split.position]):
                    pieces.append(rows if peer == rank else transfer)
                    if peer != rank:
                        shape = list(x.shape)
                        shape[dim] = len(rows)
                        receives[transfer] = Spec(tuple(shape), x.dtype)
        plan = Plan(
            "domain_parallel", tuple(sends), tuple(receives), f"dim={dim}, size={split.size}"
        )
        results = communicate(self.exchange, plan, list(sends.values()), list(receives.values()))
        received = dict(zip(receives, results, strict=True))
        return [p if isinstance(p, range) else _match_format(received[p], x) for p in pieces]


def take_rows(x: Tensor, dim: int, rows: range) -> Tensor:
    """Narrow ``x`` to ``rows``. Selecting all rows returns ``x``, which is free in backward."""
    return x if len(rows) == x.shape[dim] else x.narrow(dim, rows.start, len(rows))


def _overlap(owned: range, shift: int, needed: range) -> range:
    """Return the local indices of the ``owned`` rows that are needed after adding ``shift``."""
    offset = owned.start + shift
    return range(max(needed.start - offset, 0), min(needed.stop - offset, len(owned)))


def _match_format(halo: Tensor, x: Tensor) -> Tensor:
    """Convert a halo to the memory format of ``x``, so that ``cat`` preserves channels-last."""
    if x.dim() not in (4, 5) or x.stride(1) != 1:
        return halo
    return halo.to(memory_format=torch.channels_last if x.dim() == 4 else torch.channels_last_3d)
