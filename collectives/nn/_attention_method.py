"""Decides how many ranks split the heads. The ring runs over the groups that this leaves.

Every rank must decide the same way, so the rule only uses what all of them know. It's the same on
CPUs, on GPUs and in the simulator. The table in ``docs/howto/sequences.md`` describes it.
"""

from __future__ import annotations

import math
from functools import lru_cache
from itertools import groupby
from typing import Literal

from torch import Tensor

from .._network.transports.nics import network_identity
from .._operations.host_values import CallKey, gather_integers
from .._protocol.description import digest
from .._runtime.settings import splits_heads
from ..exchange import Exchange
from ..topology._group import Group
from ._attention_heads import divide_heads
from ._attention_tiles import MaskPattern

type Method = Literal["auto", "ring", "ulysses"]

# We estimate that with shards this long, the ring hides its transfers behind the kernels, which an
# all-to-all can't do. This hasn't been timed on a GPU.
_LONG_SHARD = 16384
# The most heads that we'll compute, including padding, relative to the real ones. This lets eight
# ranks split 28 heads.
_MAX_PADDING = 1.15


def count_head_ranks(
    method: Method,
    exchange: Exchange,
    group: Group,
    call_key: CallKey,
    pattern: MaskPattern,
    query: Tensor,
    key: Tensor,
    *,
    is_dry_run: bool,
) -> int:
    """Return how many consecutive ranks of ``group`` should split the heads among themselves."""
    size = len(group.ranks)
    if method == "ulysses":
        return size
    if method == "ring" or size == 1 or not splits_heads() or _suits_the_ring(pattern):
        return 1
    # A dry run has no peers to ask, so it assumes a single node.
    per_node = size if is_dry_run else _count_ranks_per_node(exchange, group, call_key)
    return _largest_fit(query.size(1), key.size(1), per_node)


def _suits_the_ring(pattern: MaskPattern) -> bool:
    """Return whether the shards are long, and the ring would give each rank the same work."""
    is_dense = pattern.documents is None and pattern.window_size is None
    is_zigzag = len(pattern.shards[0]) > 1
    is_balanced = is_dense and (is_zigzag or not pattern.is_causal)
    return is_balanced and min(pattern.lengths) >= _LONG_SHARD


def _count_ranks_per_node(exchange: Exchange, group: Group, call_key: CallKey) -> int:
    """Return the largest count for which each run of that many ranks is within one node."""
    communicator = exchange._endpoint.communicator
    if group.ranks not in communicator.ranks_per_node:
        own_node = digest(network_identity()) // 2  # It has to fit in an int64.
        (nodes,) = gather_integers(exchange, call_key, [own_node], group)
        runs = [len(list(run)) for _, run in groupby(nodes)]
        communicator.set_ranks_per_node(group.ranks, math.gcd(*runs))
    return communicator.ranks_per_node[group.ranks]


@lru_cache
def _largest_fit(heads: int, key_heads: int, ranks: int) -> int:
    """Return the largest divisor of ``ranks`` that can split the heads with little padding."""
    divisors = [count for count in range(1, ranks + 1) if ranks % count == 0]
    limit = _MAX_PADDING * heads
    return max(x for x in divisors if x * divide_heads(heads, key_heads, x).own_heads <= limit)
