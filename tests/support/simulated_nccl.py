"""Lets simulated ranks use the GPU code path for an uneven ``all_to_all``.

The library builds its real plans and envelopes, and a stand-in for NCCL sends the chunks as
simulated messages. Unlike the CUDA emulator, it doesn't model streams or connections, but it can
run hundreds of ranks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import Tensor

from collectives import Exchange
from collectives._protocol.plan import Plan
from collectives._protocol.transport import Message, Transport, Work


def use_simulated_nccl(exchange: Exchange, *, moves_data: bool = True) -> None:
    """Make this simulated rank treat CPU tensors as if they were sent over NCCL.

    With ``moves_data=False``, the results are left uninitialized, which is much faster with many
    ranks.
    """
    connection: Any = exchange._endpoint.communicator.connection
    connection.has_device_backend = True
    connection.connect_device = lambda post, *_: post()
    transport = connection.host_transport
    transport.post_collective = partial(_all_to_all, transport) if moves_data else lambda *_: []


def sent_envelopes(exchange: Exchange) -> Counter[int]:
    """Return how many envelopes this rank has sent to each peer so far."""
    return Counter(exchange._endpoint.communicator.sequence.last_sent)


def _all_to_all(
    transport: Transport, plan: Plan, sources: Sequence[Tensor], outputs: Sequence[Tensor]
) -> list[Work]:
    """Send and receive the chunks synchronously, so there's no pending work to return."""
    ranks = plan.ranks or range(transport.size)
    works: list[Work] = []
    directions = [(sources, plan.sends, False), (outputs, plan.receives, True)]
    for tensors, transfers, receive in directions:
        for x, transfer in zip(tensors, transfers, strict=True):
            for peer, chunk in zip(ranks, x.split(transfer.splits), strict=True):
                works += transport.post([Message(chunk, peer, receive)], plan.name)
    for work in works:
        work.wait(0)  # The simulator ignores deadlines.
    return []
