"""Tokens are dealt around the ring in zigzag order, and divided along a second axis."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from collectives import Adapter, Exchange, Mesh, Ring
from collectives.nn import zigzag
from collectives.parallel import from_local, to_local
from collectives.parallel.sequence import SequenceConversion, split_tokens
from collectives.parallel.sharded.layout import Split
from collectives.testing import simulate
from collectives.topology._group import group_along


def test_the_example_of_the_docstring() -> None:
    group = group_along(Mesh((2, 2)), rank=0, axes=[0, 1])
    split = split_tokens(group, group.along([0]), seq_len=16)
    assert split == Split(group, owners=[0, 1, 2, 3, 0, 1], lengths=[2, 2, 4, 4, 2, 2])


@pytest.mark.parametrize("ring_axis", [0, 1])
@pytest.mark.parametrize("seq_len", [12, 25, 37])
def test_the_ranks_at_one_position_of_the_ring_share_its_tokens(
    ring_axis: int, seq_len: int
) -> None:
    group = group_along(Mesh((2, 3)), rank=4, axes=[0, 1])
    ring_group = group.along([ring_axis])
    split = split_tokens(group, ring_group, seq_len)
    assert split.factors()[ring_axis] == Split.even(ring_group, seq_len, zigzag=True)
    assert np.ptp(split.counts) <= 2


def test_tokens_that_are_sharded_in_another_way_move_to_their_owners() -> None:
    tokens = torch.arange(13)[None]

    def program(adapter: Adapter) -> None:
        exchange = Exchange(Ring, adapter)
        conversion = SequenceConversion(nn.Identity(), exchange, ["ring"])
        expected = zigzag(tokens, exchange.rank, 3, dim=1)
        uneven = from_local(tokens.split([9, 0, 4], 1)[exchange.rank], exchange, {1: "ring"})
        assert to_local(conversion.shard(tokens)).equal(expected)
        assert to_local(conversion.shard(uneven)).equal(expected)
        assert type(conversion.shard(tokens[:, :2])) is torch.Tensor  # A rank would get no token.

    simulate(3, program)
