"""Runs a native ``all_reduce``, ``broadcast`` or ``reduce`` over the host transport.

Ordinary CPU collectives have one transfer for each leaf and rank, and add the received tensors one
by one. For hundreds of small leaves, that bookkeeping costs much more than the data. Here, the
leaves are packed as they are for NCCL, and each rank sums entire buckets before unpacking them.
This only applies to blocking calls on up to 8 ranks.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce

import torch
from torch import Tensor

from .._network.transports.device import reduction_dtype
from .._protocol.description import Label
from .._protocol.plan import Native, Plan
from .._protocol.transport import Message, PayloadTransport, Work
from .._utils.memory import allocate
from .._utils.reporting import Ranked
from .buffers import copy_into
from .routing import peers_of


def post_on_host(
    transport: PayloadTransport,
    where: Ranked,
    label: Label,
    plan: Plan,
    sources: Sequence[Tensor],
    outputs: Sequence[Tensor],
) -> list[Work]:
    """Post a plan's native collective for each source, like ``DeviceTransport.post_collective``."""
    assert plan.native is not None
    senders, receivers = peers_of(plan, where)
    messages = []
    sums: list[Work] = []
    for source, output in zip(sources, outputs, strict=True):
        terms = {peer: allocate(output.shape, output.dtype, output.device) for peer in senders}
        messages += [Message(x, peer, receive=True) for peer, x in terms.items()]
        messages += [Message(source, peer, receive=False) for peer in receivers]
        if plan.native.name != "broadcast" or not senders:
            terms[where.rank] = source
        # Add in rank order, so that all ranks get the same bits.
        sums.append(_Sum(plan.native, [terms[rank] for rank in sorted(terms)], output))
    return [*transport.post(messages, label), *sums]


class _Sum:
    """A handle that sums tensors when waited on. Wait on the handles before it first."""

    peer = None

    def __init__(self, native: Native, terms: Sequence[Tensor], output: Tensor) -> None:
        self._is_mean = native.op == "mean"
        self._terms = terms
        self._output = output

    def wait(self, deadline: float) -> None:
        del deadline
        if len(self._terms) == 1:
            copy_into(self._output, self._terms[0])
            return
        dtype = reduction_dtype(self._output.dtype, upcasts=True)
        total = reduce(torch.add, [x.to(dtype) for x in self._terms])
        if self._is_mean:
            total /= len(self._terms)
        self._output.copy_(total)
