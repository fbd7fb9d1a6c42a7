"""Checks that all ranks reached the same native collective.

This takes O(log n) rounds of envelopes on an accelerator, and one round with all peers on the host.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NoReturn

from .._protocol.checksum import head_sum
from .._protocol.envelope import Route, encode_description
from .._protocol.messages import Payload
from ..errors import ExchangeMismatch
from .call import Call
from .gradient_flow import loses_gradient, lost_gradient_error
from .handshake import Handshake


def verify_collective(call: Call, handshake: Handshake, local_bits: Mapping[int, int]) -> None:
    """Check that all ranks are in the same collective, and merge their gradient bits.

    Each round exchanges envelopes with only a few peers. The bits record which tensors require grad
    or, in backward, which gradients are ``None``.

    Raises:
        ExchangeMismatch: The calls, sizes or grad modes differ across ranks.
    """
    checksum = call.routing.checksum
    any_route = call.routing.rounds[0][0]  # All routes have the same payload and bits.
    bits = local_bits[any_route.peer]
    sums = checksum.initial_sums if checksum else 0
    scale = 2**any_route.outgoing.checksum_bits  # The checksum goes in the lowest bits.
    for round_index, routes in enumerate(call.routing.rounds):
        handshake.send(routes, dict.fromkeys(local_bits, bits * scale + sums))
        handshake.receive()
        peer_sums = {}
        for route in routes:
            peer_bits, peer_sums[route.peer] = divmod(handshake.received_bits[route.peer], scale)
            if call.is_backward:
                bits &= peer_bits  # The resulting gradient is None only if it's None on every rank.
            else:
                bits |= peer_bits  # The result requires grad if any rank's input does.
        if checksum:
            sums = checksum.combine(round_index, sums, peer_sums)
    # Don't raise errors until after the last round, so that every rank detects them independently.
    if sums and head_sum(sums) != 0:
        _report_wrong_size(call, handshake, any_route.outgoing)
    if not call.is_backward and loses_gradient(bits):
        raise lost_gradient_error(call.plan, bits, "one rank", "another")
    if call.on_device_backend or call.is_backward:  # On the host, each rank has sent its own bits.
        handshake.merge_bits(bits)


def _report_wrong_size(call: Call, handshake: Handshake, payload: Payload) -> NoReturn:
    """After a checksum failure, send each rank its chunk size to find and report the mismatch."""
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
                    f"the sizes differ: rank {peer} sends a chunk of size {size}, but rank {rank}"
                    f" expects size {expected} in {plan.operation}.\nMake sure cat_sizes= lists the"
                    " size of the chunk coming from each rank, or remove it and pass"
                    " shapes='discover' on all ranks."
                )
    # Our sizes were all correct, so another rank must have found the mismatch. It won't reply to
    # this envelope, and waiting for it will raise that rank's error here.
    handshake.send(routes, dict.fromkeys(positions, 0))
    handshake.receive()
    raise ExchangeMismatch("all sizes match, but a rank sent a corrupt checksum")
