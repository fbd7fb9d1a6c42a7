"""Sends byte strings inside the envelopes, without the receiver knowing their lengths.

The call is prepared for empty tensors, so it's cached no matter how the lengths change. Each
transfer then sends a record: the message's length, whether the message follows, and the message.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

import torch

from .._protocol.plan import Plan, spec_of
from .._protocol.transport import eager_limit
from .._utils.torch_internals import disable_transforms
from . import request
from .call import prepare_call
from .endpoint import Endpoint

_HEADER = struct.Struct("<Q?")
_EMPTY = torch.empty(0, dtype=torch.uint8, device="cpu")
_EMPTY_SPEC = spec_of(_EMPTY)


def send_in_envelopes(
    endpoint: Endpoint, plan: Plan, messages: Sequence[bytes]
) -> tuple[list[bytes], list[int], dict[int, int]]:
    """Send the messages that fit in the envelopes, and only the lengths of the others.

    Returns:
        The message for each receive, the indices of the sends that didn't fit, and the length of
        each incoming message that didn't, by index.

    Raises:
        struct.error: A peer's envelope doesn't end with its last record.
    """
    inputs = [_EMPTY] * len(messages)
    expected = [_EMPTY_SPEC] * len(plan.receives)
    plan = plan._replace(has_any_length=True)
    call = prepare_call(
        endpoint, plan, inputs, expected, _EMPTY.device, grad=False, phase="metadata"
    )
    routes = call.routing.routes
    limit = eager_limit(call.communicator.size)
    long_sends = []
    with disable_transforms():
        for route in routes.values():
            for i in route.outgoing.indices:
                fits = _HEADER.size + len(messages[i]) <= limit // len(route.outgoing.indices)
                record = bytearray(_HEADER.pack(len(messages[i]), fits))
                if fits:
                    record += messages[i]
                else:
                    long_sends.append(i)
                inputs[i] = torch.frombuffer(record, dtype=torch.uint8)
        payloads = request.run(call, inputs).handshake.received_bytes

    received = [b""] * len(plan.receives)
    for i, j in call.routing.copies:
        received[j] = messages[i]
    long_receives = {}
    for peer, payload in payloads.items():
        offset = 0
        for j in routes[peer].incoming.indices:
            length, fits = _HEADER.unpack_from(payload, offset)
            offset += _HEADER.size
            if fits:
                received[j] = bytes(payload[offset : offset + length])
                offset += length
            else:
                long_receives[j] = length
        if offset != len(payload):
            raise struct.error(f"expected {offset} bytes, got {len(payload)}")
    call.statistics.add_bytes(sum([x.nbytes for x in inputs]), sum(map(len, payloads.values())))
    return received, long_sends, long_receives
