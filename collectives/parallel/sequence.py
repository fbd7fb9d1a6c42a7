"""Assigns tokens to ranks. This code is shared by all context-parallel models."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from .. import Exchange
from ..topology import Topology
from ._core import (
    Group,
    RankAndSize,
    group_along,
    index_of_axis,
    is_capturing,
    pickled_class,
    rank_error,
)
from .axes import Axis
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

_OPERATION = "context_parallel"
_COMPARED_VALUES = 4096  # Number of elements per float tensor to compare across ranks.


@pickled_class("parallel.sequence_conversion")
class SequenceConversion(Conversion):
    """A conversion that shards a model's sequences along one or two mesh axes.

    Attributes:
        was_called: Whether the model has run at least one sharded call.
    """

    def __init__(self, model: nn.Module, exchange: Exchange, axes: Sequence[Axis]) -> None:
        super().__init__(model, exchange, axes, operation=_OPERATION)
        self.was_called = False

    @property
    def ring_group(self) -> Group:
        """The ranks along the first axis, which pass keys and values around a ring."""
        return self._groups().ring

    @property
    def group(self) -> Group:
        """All ranks that share a sequence with this rank."""
        return self._groups().full

    def _groups(self) -> _Groups:
        # Don't cache the result on self, because the Exchange may later be bound to another job.
        return _find_groups(self.exchange.topology, self.exchange.rank, *self.axes)

    def split(self, seq_len: int) -> Split | None:
        """Return which rank owns each token, or None if sequences of this length aren't sharded."""
        groups = self._groups()
        split = split_tokens(groups.full, groups.ring, seq_len)
        is_single_rank = len(split.counts) == 1
        has_too_few_tokens = 0 in split.counts
        if is_single_rank or has_too_few_tokens:
            return None
        return split

    def layout(self, seq_len: int, dim: int) -> Layout:
        """Return the layout for a tensor whose token dimension is ``dim`` (a negative index)."""
        split = self.split(seq_len)
        if split is None:
            return Layout(self.exchange, {})
        return Layout(self.exchange, {dim: split})

    def shard(self, x: Tensor, dim: int = 1) -> Tensor:
        """Shard a tensor along its token dimension.

        If the tensor is already sharded (e.g. by ``from_local``), its tokens are redistributed to
        the ranks that should own them.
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
        """Check that all ranks have the same batch and weights, and sync their random state."""
        exchange = self.exchange
        if is_capturing():
            raise rank_error(
                exchange,
                self.operation,
                "a CUDA graph is being captured, but the model must read its batch on the host in"
                " every call, to compare it across ranks and plan the attention",
                "Run this step without a CUDA graph.",
            )
        if not self.was_called:
            check_fsdp_mesh(self.model, exchange, self._groups().axes, self.operation)
            self.was_called = True
        self.count_call("forward", is_training=torch.is_grad_enabled())

        tensors = [*batch, sample_weights(self.model)]
        fingerprints = _copy_to_host([_fingerprint(x) for x in tensors])
        if not is_replicated(fingerprints, exchange, self.axes, self.operation):
            # Compare again without the weights to find out whether the batch or the weights differ.
            check_same_sample(fingerprints[:-1], exchange, self.axes, self.operation)
            raise different_weights(exchange, self.operation)
        share_random_state(exchange, self.axes, exchange.device)
        if len(self.group.ranks) > 1:
            guard_metrics()


class _Groups(NamedTuple):
    """The ranks that share a sequence, the subset that forms this rank's ring, and their axes."""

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
            f"axis={axes} contains the same axis twice",
            "Pass two different axes.",
        )
    ring = group_along(topology, rank, indices[:1])
    return _Groups(full=ring.along(indices), ring=ring, axes=tuple(indices))


@lru_cache(maxsize=1024)
def split_tokens(group: Group, ring_group: Group, seq_len: int) -> Split:
    """Assign tokens to ring positions in zigzag order, then split each run along the other axis.

    For example, take 16 tokens on a 2 x 2 mesh whose first axis is the ring. The runs 0-3, 4-11 and
    12-15 go to ring positions 0, 1 and 0. Each run is then split in half between the two ranks at
    that position, so ranks 0, 1, 2, 3, 0, 1 get 2, 2, 4, 4, 2, 2 tokens respectively.
    """
    ring = Split.even(ring_group, seq_len, zigzag=True)
    if group == ring_group:
        return ring

    # In the arrays below, each row is one of the ring's runs and each column is a piece of that
    # run.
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
    """Return an int64 fingerprint that matches across ranks if they have the same tensor."""
    if isinstance(x, ShardedTensor):  # Shards are supposed to differ across ranks.
        return torch.empty(0, dtype=torch.int64, device=x.device)
    if x.is_complex():
        x = torch.view_as_real(x.resolve_conj())
    if not x.is_floating_point():
        return x.long()
    values = sample_values(x, _COMPARED_VALUES).float()
    bits = values.contiguous().view(torch.int32)
    return bits.long()


def _copy_to_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Copy tensors with the same dtype to the CPU, using a single synchronization."""
    device = tensors[0].device
    flat = torch.cat([x.flatten().to(device) for x in tensors])
    chunks = flat.cpu().split([x.numel() for x in tensors])
    return [chunk.view(x.shape) for chunk, x in zip(chunks, tensors, strict=True)]
