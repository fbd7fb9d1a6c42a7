"""Sends and receives the tensors that don't fit in envelopes.

These messages are matched in order. Over gloo, they're also matched by size, and their receives are
posted during the handshake to save a round trip.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from torch import Tensor

from .._network.transports.device import DeviceTransport
from .._protocol.transport import Message, Work
from .buffers import make_messages, unpack_messages
from .call import Call
from .handshake import Handshake
from .host_collective import post_on_host

_LAST_POST_TIMEOUT = 1.0  # How long a failed exchange waits for NCCL to connect, in seconds.


class Payloads:
    """Manages the separate messages or the native collective for one run of a call.

    Attributes:
        messages: One message per bucket.
        works: Handles for everything that has been posted but hasn't completed yet.
    """

    def __init__(
        self, call: Call, handshake: Handshake, inputs: Sequence[Tensor], results: list[Tensor]
    ) -> None:
        self._call = call
        self._handshake = handshake
        self._results = results
        self._transport = call.communicator.connection.payload_transport(call.device)
        self._has_posted = False
        self.messages = make_messages(call, inputs, results, is_async=handshake.is_async)
        self.works: list[Work] = []
        self._unposted = self.messages

    def receive_early(self) -> None:
        """Post any receives that don't have to wait for the envelopes.

        gloo doesn't send data until the receiver has announced its buffer. Posting the receive
        early lets that announcement go out alongside the envelope, which saves a round trip.
        """
        if self._call.on_device_backend:
            return
        host = self._call.communicator.connection.host_transport
        early: list[Message] = []
        self._unposted = []
        for message in self.messages:
            is_early = message.receive and host.may_receive_early(message.peer)
            (early if is_early else self._unposted).append(message)
        self._post_messages(early)

    def post(self) -> None:
        """Post everything that hasn't been posted yet."""
        call = self._call
        plan = call.routing.packed_plan
        if plan is None:
            self._post_messages(self._unposted)
            return
        count = len(plan.receives)
        buffers = [message.tensor for message in self.messages]
        outputs = buffers[:count]
        sources = buffers[count:] or outputs  # In a broadcast, only the root has sources.
        transport: Any = self._transport
        if call.on_device_backend:
            post = transport.post_collective
        else:
            post = partial(post_on_host, transport, call.communicator, self._handshake.label)
        self._call_transport(partial(post, plan, sources, outputs), self._handshake.deadline)

    def _post_messages(self, messages: Sequence[Message]) -> None:
        if not messages:
            return
        post: Callable[[], Sequence[Work]]
        if isinstance(self._transport, DeviceTransport):
            post = partial(self._transport.post_batch, messages, self._call.plan.ranks)
        else:
            post = partial(self._transport.post, messages, self._handshake.label)
        self._call_transport(post, self._handshake.deadline)

    def _call_transport(self, post: Callable[[], Sequence[Work]], deadline: float) -> None:
        """Call ``post``. If it uses a new link, this may block while NCCL connects."""
        connection = self._call.communicator.connection
        routing = self._call.routing
        self._has_posted = True
        if routing.device_links <= connection.device_links:
            # Put the new handles at the front, so that wait() gets to them first. Peers on the same
            # node are blocked until this rank processes these messages.
            self.works[:0] = post()
        else:
            links = routing.device_links
            self.works += connection.connect_device(post, routing.routes, deadline, links)

    def wait(self) -> None:
        """Wait for everything that was posted, then unpack the results."""
        activity = self._call.communicator.activity
        for work in self.works:
            if work.peer is not None:
                activity.begin_wait(self._handshake.describe_payload_wait(work.peer))
            work.wait(self._handshake.deadline)
        activity.end_wait()
        self.works = []
        unpack_messages(self._call, self.messages, self._results)

    def post_matched_after_failure(self) -> None:
        """After a failure, post the messages that peers expect, so they don't hang in NCCL.

        Once a peer's envelope has matched ours, it posts its payload regardless of what happens
        with our other peers. Its stream would block forever if we didn't post our side.
        """
        if self._has_posted or not isinstance(self._transport, DeviceTransport):
            return
        self._handshake.receive_after_failure()
        # A native collective's buckets have this rank as their peer, so they're never posted here.
        messages = [x for x in self.messages if x.peer in self._handshake.received_bits]
        if messages:
            post = partial(self._transport.post_after_failure, messages, self._call.plan.ranks)
            with suppress(RuntimeError):
                self._call_transport(post, time.monotonic() + _LAST_POST_TIMEOUT)
