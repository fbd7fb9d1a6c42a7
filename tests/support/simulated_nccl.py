"""Lets simulated ranks take the path of GPUs in an uneven ``all_to_all``.

The library's plans and envelopes are the real ones. A stand-in for NCCL moves the parts as messages
of the simulation. Unlike the CUDA emulator, it has no streams and no connections, but it can run
hundreds of ranks.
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
    """Make this simulated rank treat CPU tensors as if NCCL carried them.

    With ``moves_data=False``, the results stay uninitialized, which is much faster on many ranks.
    """
    connection: Any = exchange._endpoint.communicator.connection
    connection.has_device_backend = True
    connection.connect_device = lambda post, *_: post()
    transport = connection.host_transport
    transport.post_collective = partial(_all_to_all, transport) if moves_data else lambda *_: []


def sent_envelopes(exchange: Exchange) -> Counter[int]:
    """Return how many envelopes this rank has sent to each peer so far."""
    return Counter(exchange._endpoint.communicator.progress.last_sent)


def _all_to_all(
    transport: Transport, plan: Plan, sources: Sequence[Tensor], outputs: Sequence[Tensor]
) -> list[Work]:
    """Move the parts, and wait for them, so that no work remains."""
    ranks = plan.ranks or range(transport.size)
    works: list[Work] = []
    directions = [(sources, plan.sends, False), (outputs, plan.receives, True)]
    for tensors, transfers, receive in directions:
        for x, transfer in zip(tensors, transfers, strict=True):
            for peer, chunk in zip(ranks, x.split(transfer.splits), strict=True):
                works += transport.post([Message(chunk, peer, receive)], plan.name)
    for work in works:
        work.wait(0)  # A simulation ignores deadlines.
    return []
