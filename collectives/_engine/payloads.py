"""Posts the tensors that do not fit into envelopes to a transport, and waits for them."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from .._network.transports.device import DeviceTransport
from .buffers import make_messages, unpack_messages

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch import Tensor

    from .._protocol.transport import Message, Work
    from .call import Call
    from .handshake import Handshake

_LAST_POST_TIMEOUT = 1.0  # Seconds that a failed exchange waits for NCCL to connect.


class Payloads:
    """The separate messages, or the native collective, of one run of a call.

    Attributes:
        messages: The buffer of each bucket. A native collective has no messages.
        works: The handles of what has been posted and is not complete.
    """

    def __init__(
        self, call: Call, handshake: Handshake, inputs: Sequence[Tensor], results: list[Tensor]
    ) -> None:
        self._call = call
        self._handshake = handshake
        self._inputs = inputs
        self._results = results
        self._transport = call.communicator.connection.payload_transport(call.device)
        self._has_posted = False
        self.messages = make_messages(call, inputs, results, is_async=handshake.is_async)
        self.works: list[Work] = []
        self._unposted = self.messages

    def receive_early(self) -> None:
        """Post the receives that need not wait for the envelopes.

        gloo holds a send back until the receiver has announced its buffer. Receiving early lets
        that announcement travel with the envelope, which saves a round trip.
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
        """Post all that has not been posted."""
        plan = self._call.plan
        if not plan.native:
            self._post_messages(self._unposted)
            return
        transport = cast("DeviceTransport", self._transport)
        post = partial(transport.post_collective, plan, self._inputs, self._results)
        self._call_transport(post, self._handshake.deadline)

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
        """Call ``post``, which can block while NCCL connects, if it uses a link that is new."""
        connection = self._call.communicator.connection
        routing = self._call.routing
        self._has_posted = True
        if routing.device_links <= connection.device_links:
            # The new messages are waited for first, because peers on this host are blocked until
            # this rank serves them.
            self.works[:0] = post()
        else:
            links = routing.device_links
            self.works += connection.connect_device(post, routing.routes, deadline, links)

    def wait(self) -> None:
        """Wait for all that has been posted, and complete the results."""
        for work in self.works:
            if work.peer is not None:
                self._handshake.begin_wait(work.peer, payload=True)
            work.wait(self._handshake.deadline)
        self._call.communicator.progress.wait = None
        self.works = []
        unpack_messages(self._call, self.messages, self._results)

    def post_matched_after_failure(self) -> None:
        """After a failure, post what peers count on, or their streams would hang in NCCL.

        A peer whose envelope matched posts its payload regardless of this rank's other peers.
        """
        if self._has_posted or not isinstance(self._transport, DeviceTransport):
            return
        self._handshake.receive_after_failure()
        messages = [x for x in self.messages if x.peer in self._handshake.received_bits]
        if messages:
            post = partial(self._transport.post_after_failure, messages, self._call.plan.ranks)
            with suppress(RuntimeError):
                self._call_transport(post, time.monotonic() + _LAST_POST_TIMEOUT)
