"""Verifies in O(log n) rounds of envelopes that all ranks have reached a native collective."""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from .._protocol.checksum import head_sum
from .._protocol.diagnosis import CORRECT_CAT_SIZES
from .._protocol.envelope import Route, encode_description
from ..errors import ExchangeMismatch
from .gradient_flow import loses_gradient, lost_gradient_error

if TYPE_CHECKING:
    from collections.abc import Mapping

    from .._protocol.messages import Payload
    from .call import Call
    from .handshake import Handshake


def verify_collective(call: Call, handshake: Handshake, local_bits: Mapping[int, int]) -> None:
    """Trade envelopes with a few peers at a time, and merge the bits of all ranks.

    Raises:
        ExchangeMismatch: The ranks differ in their calls, their sizes or their grad modes.
    """
    checksum = call.routing.checksum
    any_route = call.routing.rounds[0][0]  # All routes have the same payload and the same bits.
    bits = local_bits[any_route.peer]
    sums = checksum.initial_sums if checksum else 0
    scale = 2**any_route.outgoing.checksum_bits  # The sums travel below the other bits.
    for round_index, routes in enumerate(call.routing.rounds):
        handshake.send(routes, dict.fromkeys(local_bits, bits * scale + sums))
        handshake.receive()
        peer_sums = {}
        for route in routes:
            peer_bits, peer_sums[route.peer] = divmod(handshake.received_bits[route.peer], scale)
            if call.is_backward:
                bits &= peer_bits  # A result is None if every input is.
            else:
                bits |= peer_bits  # A result requires grad if any input does.
        if checksum:
            sums = checksum.combine(round_index, sums, peer_sums)
    # Raising only after the last round lets every rank reach the same verdict by itself.
    if sums and head_sum(sums) != 0:
        _report_wrong_size(call, handshake, any_route.outgoing)
    if not call.is_backward and loses_gradient(bits):
        raise lost_gradient_error(call.plan, bits, "one rank", "another")
    handshake.merge_bits(bits)


def _report_wrong_size(call: Call, handshake: Handshake, payload: Payload) -> NoReturn:
    """Send each rank the size of its chunk in place of the checksum, and name a wrong size."""
    plan = call.plan
    rank = call.communicator.rank
    ranks = plan.ranks or range(call.communicator.size)
    positions = {peer: position for position, peer in enumerate(ranks) if peer != rank}
    text = encode_description(call.description)
    routes = [
        Route(rank, x, payload, payload, text, is_backward=call.is_backward) for x in positions
    ]
    for send, receive in zip(plan.sends, plan.receives, strict=True):
        handshake.send(routes, {peer: send.splits[i] for peer, i in positions.items()})
        handshake.receive()
        for peer, position in positions.items():
            size = handshake.received_bits[peer]
            expected = receive.splits[position]
            if size != expected:
                raise ExchangeMismatch(
                    f"the sizes differ: rank {peer} sends a part of size {size}, but rank"
                    f" {rank} expects size {expected} in {plan.operation}.\n{CORRECT_CAT_SIZES}"
                )
    # Another rank has found the wrong size and does not answer, so this wait raises its error.
    handshake.send(routes, dict.fromkeys(positions, 0))
    handshake.receive()
    raise ExchangeMismatch("all sizes agree, but a rank has sent a corrupt checksum")
