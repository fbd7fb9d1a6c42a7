"""Assigns tokens to ranks. All context-parallel models share this code."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from ._core import Group, RankAndSize, group_along, index_of_axis, is_capturing, rank_error
from .consistency import (
    check_fsdp_mesh,
    check_same_sample,
    different_weights,
    is_replicated,
    sample_values,
    sample_weights,
    share_random_state,
)
from .conversion import Conversion
from .metrics import guard_metrics
from .sharded import ShardedTensor
from .sharded.layout import Layout, Split
from .sharded.local import relayout
from .sharded.tensor import is_split
from .torch_internals import disable_subclass_functions

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .. import Exchange
    from ..topology import Topology
    from .axes import Axis

_OPERATION = "context_parallel"
_COMPARED_VALUES = 4096  # Ranks compare this many elements of each floating-point tensor.


class SequenceConversion(Conversion):
    """The conversion of a model whose sequences are sharded along one mesh axis, or along two.

    Attributes:
        was_called: Whether the model has made a sharded call.
    """

    def __init__(self, model: nn.Module, exchange: Exchange, axes: Sequence[Axis]) -> None:
        super().__init__(model, exchange, axes, operation=_OPERATION)
        self.was_called = False

    @property
    def ring_group(self) -> Group:
        """The ranks along the first axis, around which keys and values travel."""
        return self._groups().ring

    @property
    def group(self) -> Group:
        """All ranks that share a sequence with this one."""
        return self._groups().full

    def _groups(self) -> _Groups:
        # The Exchange may be bound to another job later, so the result is not kept in this object.
        return _find_groups(self.exchange.topology, self.exchange.rank, *self.axes)

    def split(self, seq_len: int) -> Split | None:
        """Return the owners of the tokens, or None if a sequence of this length is not sharded."""
        groups = self._groups()
        split = split_tokens(groups.full, groups.ring, seq_len)
        is_single_rank = len(split.counts) == 1
        has_too_few_tokens = 0 in split.counts
        if is_single_rank or has_too_few_tokens:
            return None
        return split

    def layout(self, seq_len: int, dim: int) -> Layout:
        """Return the layout of a tensor that has the tokens in the negative dimension ``dim``."""
        split = self.split(seq_len)
        if split is None:
            return Layout(self.exchange, {})
        return Layout(self.exchange, {dim: split})

    def shard(self, x: Tensor, dim: int = 1) -> Tensor:
        """Shard the dimension of a tensor that holds the tokens.

        A tensor that is already sharded, as by ``from_local``, has its rows moved to their owners.
        """
        negative_dim = dim % x.dim() - x.dim()
        layout = self.layout(x.size(dim), negative_dim)
        if not layout.splits:
            return x
        with disable_subclass_functions():
            if not isinstance(x, ShardedTensor):
                return relayout(x, layout).clone()  # A view would keep the full tensor alive.
            if is_split(x):
                return relayout(x, layout)
            return x

    def begin_call(self, batch: Sequence[Tensor]) -> None:
        """Check that the ranks agree on batch and weights, and share their random state."""
        exchange = self.exchange
        if is_capturing():
            raise rank_error(
                exchange,
                self.operation,
                "a CUDA graph is being captured, but each call of the model must read its batch on"
                " the host, to compare it between the ranks and to plan the attention",
                "call the model outside of the capture",
            )
        if not self.was_called:
            check_fsdp_mesh(self.model, exchange, self._groups().axes, self.operation)
            self.was_called = True

        tensors = [*batch, sample_weights(self.model)]
        fingerprints = _copy_to_host([_fingerprint(x) for x in tensors])
        if not is_replicated(fingerprints, exchange, self.axes, self.operation):
            # A second comparison, without the weights, tells which of the two differs.
            check_same_sample(fingerprints[:-1], exchange, self.axes, self.operation)
            raise different_weights(exchange, self.operation)
        share_random_state(exchange, self.axes, exchange.device)
        if len(self.group.ranks) > 1:
            guard_metrics()


class _Groups(NamedTuple):
    """The ranks that share a sequence, those among them that form a ring, and their mesh axes."""

    full: Group
    ring: Group
    axes: tuple[int, ...]


@lru_cache(maxsize=1024, typed=True)
def _find_groups(topology: Topology, rank: int, *axes: Axis) -> _Groups:
    indices = [index_of_axis(topology, axis, _OPERATION) for axis in axes]
    if len(set(indices)) < len(indices):
        raise rank_error(
            RankAndSize(rank, topology.size),
            _OPERATION,
            f"axis={axes} names one axis twice",
            "pass two different axes",
        )
    ring = group_along(topology, rank, indices[:1])
    return _Groups(full=ring.along(indices), ring=ring, axes=tuple(indices))


@lru_cache(maxsize=1024)
def split_tokens(group: Group, ring_group: Group, seq_len: int) -> Split:
    """Deal the tokens around the ring in zigzag order, and divide each run along the other axis.

    Take 16 tokens on a 2 x 2 mesh whose first axis is the ring. The ring's positions own the runs
    0-3, 4-11 and 12-15 in the order 0, 1, 0. Each run is then halved between the two ranks at that
    position, so the ranks 0, 1, 2, 3, 0, 1 own 2, 2, 4, 4, 2, 2 tokens.
    """
    ring = Split.even(ring_group, seq_len, zigzag=True)
    if group == ring_group:
        return ring

    # The following arrays have one row per run of the ring, and one column per piece of a run.
    pieces = len(group.ranks) // len(ring_group.ranks)
    bounds = ring.lengths[:, None] * np.arange(pieces + 1) // pieces
    lengths = np.diff(bounds)
    along_ring, along_other = np.broadcast_arrays(ring.owners[:, None], np.arange(pieces))
    coordinates = (along_ring, along_other)
    if ring_group.axes[0] != group.axes[0]:
        coordinates = (along_other, along_ring)
    owners = np.ravel_multi_index(coordinates, group.shape)
    return Split(group, owners.ravel(), lengths.ravel())


def _fingerprint(x: Tensor) -> Tensor:
    """Return int64 values that are equal on the ranks that hold the same tensor."""
    if isinstance(x, ShardedTensor):  # Its rows differ by design.
        return torch.empty(0, dtype=torch.int64, device=x.device)
    if x.is_complex():
        x = torch.view_as_real(x.resolve_conj())
    if not x.is_floating_point():
        return x.long()
    values = sample_values(x, _COMPARED_VALUES).float()
    bits = values.contiguous().view(torch.int32)
    return bits.long()


def _copy_to_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Copy tensors of one dtype to the CPU with a single synchronization."""
    device = tensors[0].device
    flat = torch.cat([x.flatten().to(device) for x in tensors])
    chunks = flat.cpu().split([x.numel() for x in tensors])
    return [chunk.view(x.shape) for chunk, x in zip(chunks, tensors, strict=True)]
