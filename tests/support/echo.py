"""Runs one rank of a job of any size, along the code path for GPUs, with fake peers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

import torch
from torch import Tensor

from collectives import Exchange, Ring
from collectives._protocol.envelope import _DETAILS_START, _DIGESTS, _RUN
from collectives._protocol.tensor_bytes import memory_of
from collectives._protocol.transport import Message, Work
from collectives.testing import SimulatedAdapter
from tests.support.simulated_nccl import use_simulated_nccl

if TYPE_CHECKING:
    from collectives.testing._world import SimulatedTransport

BATCH_SIZE = 4  # The size that every fake peer reports during shape discovery.


def echo_ring(size: int) -> Exchange:
    """Return rank 0's Exchange in a ring of fake peers. Its results are left uninitialized."""
    adapter = SimulatedAdapter(cast("SimulatedTransport", EchoTransport(size)))
    exchange = Exchange(Ring, adapter)
    use_simulated_nccl(exchange, moves_data=False)
    return exchange


def _fill_sizes(tensor: Tensor) -> Tensor:
    """If the tensor is shape discovery's table of sizes, give every rank the same batch size."""
    if tensor.dtype == torch.int64:
        tensor.fill_(BATCH_SIZE)
    return tensor


class EchoTransport:
    """A transport for rank 0 whose peers instantly echo each envelope back."""

    rank = 0

    def __init__(self, size: int) -> None:
        self.size = size
        self._envelopes: dict[int, bytes] = {}

    def connect(self, peer: int, deadline: float) -> None:
        """Do nothing."""

    def send_envelope(
        self, peer: int, header: bytes, payload: Sequence[Tensor], *_: object, **__: object
    ) -> None:
        """Prepare the peer's reply, which sends what we expect and expects what we send."""
        sends, receives = _DIGESTS.unpack_from(header, _RUN.size)
        reply = [header[: _RUN.size], _DIGESTS.pack(receives, sends), header[_DETAILS_START:]]
        data = [_fill_sizes(tensor.clone()) for tensor in payload]
        self._envelopes[peer] = b"".join([*reply, *map(memory_of, data)])

    def receive_envelope(self, peer: int, *_: object) -> bytes:
        """Return the peer's reply to the last envelope."""
        return self._envelopes.pop(peer)

    def post(self, messages: Sequence[Message], _label: object) -> list[Work]:
        """Fill in the replies for shape discovery, without moving any other data."""
        for message in messages:
            if message.receive:
                _fill_sizes(message.tensor)
        return []

    def may_receive_early(self, _peer: int) -> bool:
        """Allow receives to be posted early, like the gloo transport does."""
        return True

    def may_verify_late(self) -> bool:
        """Return ``False``, since envelopes can't be verified late on GPUs either."""
        return False

    def waiting_order(self, peers: Sequence[int]) -> list[int]:
        """Return the peers in the given order."""
        return list(peers)

    def alive(self) -> bool:
        """Return ``True``."""
        return True

    def abort(self, error: Exception) -> None:
        """Do nothing, since no call ever waits."""
