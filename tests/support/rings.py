"""Checks that a ring on a subgroup works."""

from __future__ import annotations

import torch
import torch.distributed as dist

from adapters.raw_ddp import RawDDPAdapter
from collectives import Exchange, Ring


def check_ring(adapter: RawDDPAdapter, members: list[int]) -> None:
    """Check that the adapter's ring consists of the given global ranks, in this order."""
    ring = Exchange(Ring, adapter)
    position = members.index(dist.get_rank())
    x = torch.full((1,), float(dist.get_rank()), device=ring.device, requires_grad=True)
    assert ring.rank == position
    assert ring.shift(x.detach()).item() == members[position - 1]
    assert ring.all_gather(x.detach()).tolist() == members
    y = ring.broadcast(x, 1)
    ring.join(y.sum()).backward()
    assert y.item() == members[1]
    if position == 1:
        assert x.grad is not None
        assert x.grad.item() == len(members)
