"""Decides which exchanges can be captured in a CUDA graph.

Replaying a graph reruns an exchange's NCCL kernels, but it doesn't send envelopes or move any data
on the host. It's still fine to exchange metadata during capture, e.g. for shape discovery, because
shapes can't change between replays.
"""

from __future__ import annotations

from ..._utils.reporting import rank_error
from ...topology.schedule import Schedule
from ..call import Call
from ..communicator import Communicator
from ..endpoint import Endpoint


def check_captured_exchange(endpoint: Endpoint, communicator: Communicator, operation: str) -> None:
    """Raise an ArgumentError if this Exchange doesn't support CUDA graph capture at all."""
    if endpoint.settings.verify:
        raise rank_error(
            communicator,
            operation,
            "a CUDA graph is being captured, and its replays cannot verify that all ranks make the"
            " same calls",
            "Move the exchange outside the capture. Alternatively, create the Exchange with"
            " verify=False, which turns None gradients into zeros, and make sure that all ranks"
            " capture and replay together.",
        )
    if communicator.size > 1 and not communicator.connection.has_device_backend:
        raise rank_error(
            communicator,
            operation,
            "a CUDA graph is being captured, but this group sends its tensors through the host,"
            " which replays would skip",
            "Move the exchange outside the capture, or use NCCL with one GPU per rank.",
        )
    if isinstance(endpoint.topology, Schedule):
        raise rank_error(
            communicator,
            operation,
            "a CUDA graph is being captured, and its replays would keep using the same neighbors"
            " instead of following the Schedule",
            "Capture a separate CUDA graph for each step in the period, using an Exchange over"
            " schedule[step] for each one.",
        )


def check_captured_call(call: Call) -> None:
    """Raise an ArgumentError if replaying a CUDA graph wouldn't reproduce this call."""
    communicator = call.communicator
    operation = call.plan.operation
    if call.is_backward:
        operation = f"backward of {operation}"
    check_captured_exchange(call.endpoint, communicator, operation)

    if call.description.phase == "metadata":
        is_warm = communicator.connection.is_connected
    elif call.device.type == "cpu":
        raise rank_error(
            communicator,
            operation,
            "a CUDA graph is being captured, and its replays would not exchange CPU tensors",
            f"Exchange them outside the capture, or move them to {communicator.device}.",
        )
    elif call.routing.device_links:
        is_warm = call.routing.device_links <= communicator.connection.device_links
    else:
        is_warm = communicator.connection.has_payload_transport
    if not is_warm:
        raise rank_error(
            communicator,
            operation,
            "a CUDA graph is being captured, but this call hasn't run before, so it may need to"
            " connect to other ranks",
            "Warm up by running the first step eagerly, and capture a later one with the same"
            " shapes.",
        )
