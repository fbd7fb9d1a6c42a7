"""Gathers tensors by relaying them, so that each rank only talks to a logarithmic number of peers.

A direct gather would connect every rank to every receiver, and those connections stay open.
Instead, we use the peers from ``dissemination.py``, which any earlier collective has already
connected. In round k, a rank receives from the two ranks that are 3**k away. For example, with 9
ranks, rank 4 receives::

    round 0    block 3 from rank 3           block 5 from rank 5
    round 1    blocks 0, 1, 2 from rank 1    blocks 6, 7, 8 from rank 7

A rank never receives the same block twice. If ``dst`` is given, each block is only relayed along
its path to that rank, and no other rank receives more than half of the blocks.
"""

from __future__ import annotations

from torch import Tensor

from .._engine.autograd.communicate import communicate
from .._engine.base import ExchangeBase
from .._protocol.plan import Plan, Transfer
from .._utils.precision import cat
from .host_values import check_allocation
from .primitives import resized


def relay_gather(
    exchange: ExchangeBase, name: str, x: Tensor, lengths: list[int], dst: int | None
) -> Tensor:
    """Concatenate every rank's ``x`` along dim 0. Call this under ``no_grad``.

    ``lengths`` has every rank's ``len(x)``. If ``dst`` is given, only that rank gets the result,
    and the others get an empty tensor.
    """
    rank = exchange.rank
    size = exchange.size
    check_allocation(exchange, name, [resized(x, 0, sum(lengths))], [x.device])

    blocks = {rank: x.contiguous()}
    distance = 1
    while distance < size:
        # Each transfer's channel is the rank that its block originally came from.
        sends = []
        receives = []
        for step in (-distance, distance):
            receiver = (rank - step) % size
            sender = (rank + step) % size
            sends += [Transfer(receiver, i) for i in _blocks_for(receiver, step, size, dst)]
            receives += [Transfer(sender, i) for i in _blocks_for(rank, step, size, dst)]
        plan = Plan(name, tuple(sends), tuple(receives))
        outgoing = [blocks[send.channel] for send in sends]
        origins = [receive.channel for receive in receives]
        expected = [resized(x, 0, lengths[origin]) for origin in origins]
        received = communicate(exchange._endpoint, plan, outgoing, expected, device=x.device)
        blocks.update(zip(origins, received, strict=True))
        distance *= 3

    if dst not in (None, rank):
        return x[:0].clone()
    return cat([blocks[origin] for origin in range(size)])


def _blocks_for(receiver: int, step: int, size: int, dst: int | None) -> list[int]:
    """Return the ranks whose blocks ``receiver`` gets from the rank ``receiver + step``."""
    distance = abs(step)
    half = size // 2
    final = receiver if dst is None else dst
    origins = []
    for offset in range(step - distance // 2, step + distance // 2 + 1):
        origin = (receiver + offset) % size
        offset_from_final = (origin - final + half) % size - half
        # The later rounds can only move a block by multiples of 3 * distance.
        if (offset_from_final - offset) % (3 * distance) == 0 and -half <= offset < size - half:
            origins.append(origin)
    return origins
