"""Sends and receives the envelopes for one exchange, and enforces its timeout.

An envelope identifies the call that its sender is making. It also contains the payload if that's
small and on the CPU (see ``_protocol/envelope.py``). Neighbor operations swap a single envelope
with each peer, while native collectives may need more rounds (see ``collective_handshake.py``).
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from io import SEEK_END, BytesIO
from typing import Any

import torch
from torch import Tensor

from .._network.progress import Wait
from .._protocol.description import CallPosition, Label
from .._protocol.envelope import NO_FORWARD, REPEATED, Route, encode_position, make_key
from .._protocol.tensor_bytes import memory_of
from .._utils.call_site import find_call_site
from .._utils.torch_internals import inside_backward, running_node
from .._utils.torch_internals.checkpoints import inside_checkpoint, inside_reentrant_checkpoint
from .call import Call
from .gradient_flow import NO_GRAD, loses_gradient, lost_gradient_error, select_by_bits, to_bits


class Handshake:
    """Tracks the envelopes sent and received during one run of a call, along with its deadline.

    Args:
        call: The call being run.
        forward: For a backward exchange, the label of the corresponding forward exchange.
        timeout: How long the host may block in this exchange, in seconds.
        is_async: Whether the exchange returns to its caller before completing.

    Attributes:
        label: Identifies the exchange in error messages and links it to its backward exchange.
        started: When the exchange started, according to ``time.monotonic()``.
        timeout_start: The time that the timeout is measured from.
        deadline: The time at which we stop waiting for a peer.
        pending: For each peer that hasn't replied yet, the route, key and bits of the envelope we
            sent it.
        received_bits: The bits from each peer whose envelope has been verified. After
            :meth:`merge_bits`, there's a single entry with the merged bits from all ranks.
        channels_last: The indices of the results that were sent in channels-last order.
        received_bytes: The payload from each peer, if the plan's payloads can have any length.
    """

    def __init__(
        self, call: Call, forward: Label | None, timeout: float, *, is_async: bool
    ) -> None:
        self._call = call
        self.is_async = is_async
        self.timeout = timeout
        self.started = self.timeout_start = time.monotonic()
        self.deadline = self.timeout_start + timeout
        self.pending: dict[int, tuple[Route, bytes, int]] = {}
        self.received_bits: dict[int, int] = {}
        self.channels_last: list[int] = []
        self.received_bytes: dict[int, memoryview] = {}
        self._activity = call.communicator.activity
        self._sequence = call.communicator.sequence
        # The label shares this dict, which is filled in as each envelope is sent.
        self._numbers: dict[int, int] = {}
        self._pass_kind = NO_FORWARD

        if forward is None:
            self.label = self._label_forward()
            self._position, self._step = encode_position(self.label.position)
            self._forward_numbers = call.communicator.step.backward_of  # Set by BackwardScope.
            if inside_backward():
                self._pass_kind = _pass_kind_in_backward(call, self.label)
        else:
            self.label = self._label_backward(forward)
            self._position, _ = encode_position(self.label.position)
            self._step = 0  # The step was already compared in the forward exchange.
            self._forward_numbers = forward.sequence_numbers
        self._num_earlier = 0
        # Repeats aren't counted, because a rank that had no peers may have no reason to recompute.
        if call.series is not None and self._pass_kind != REPEATED:
            advance = call.plan.is_counted and call.description.phase == "forward"
            self._num_earlier = self._sequence.position_in_series(call.series, advance=advance)
        self._activity.start_exchange(self.label, is_new=forward is None)

    def _label_forward(self) -> Label:
        """Label a forward exchange with the next exchange number, the step and the call site."""
        call = self._call
        communicator = call.communicator
        unjoined = communicator.order.has_unjoined
        step = call.endpoint.read_step() + communicator.step.numbers
        position = CallPosition(step, communicator.step.iteration, unjoined, is_async=self.is_async)
        number = self._activity.num_exchanges + 1
        return Label(number, call.description, find_call_site(), self._numbers, position)

    def _label_backward(self, forward: Label) -> Label:
        """Label a backward exchange with its forward exchange's number, step and call site."""
        order = self._call.communicator.order
        number, _, call_site, _, (step, iteration, _, _, was_async) = forward
        position = CallPosition(
            step, iteration, order.has_unjoined, number in order.retained_numbers, was_async
        )
        # Prefer the forward call site, since a device autograd thread's stack has no user code.
        call_site = call_site or find_call_site()
        return Label(number, self._call.description, call_site, self._numbers, position)

    def send(
        self,
        routes: Iterable[Route],
        bits: Mapping[int, int],
        inputs: Sequence[Tensor] = (),
        channels_last: Collection[int] = (),
    ) -> None:
        """Send each route's peer an envelope with its gradient ``bits`` and any inline inputs.

        ``channels_last`` has the indices of the inputs whose memory is in that order.
        """
        label = self.label
        host = self._call.communicator.connection.host_transport
        for route in routes:
            peer = route.peer
            if peer not in self._sequence.last_sent:
                self._connect(peer)
            number = self._numbers[peer] = self._sequence.count_envelope(peer)
            forward = self._forward_numbers.get(peer, self._pass_kind)
            key = make_key(forward, number, self._step, self._num_earlier)
            layouts = to_bits(route.outgoing.images, channels_last) if channels_last else 0
            header = route.header(key, label.number, self._position, bits[peer], layouts)
            inline = [inputs[i] for i in route.outgoing.inline]
            host.send_envelope(peer, header, inline, label, is_async=self.is_async)
            self.pending[peer] = route, key, bits[peer]

    def _connect(self, peer: int) -> None:
        """Connect to a peer. In large jobs, this happens lazily, just before the first envelope."""
        # This wait doesn't depend on what the peer is doing. It has no sequence number, so it never
        # counts as part of a deadlock.
        self._activity.begin_wait(Wait(self.label, time.monotonic(), peer, timeout=self.timeout))
        self._call.communicator.connection.host_transport.connect(peer, self.deadline)
        self._activity.end_wait()

    def receive(self, results: Sequence[Tensor] = ()) -> None:
        """Wait for the pending envelopes, verify them, and copy inline tensors to ``results``.

        Raises:
            ExchangeMismatch: A peer is in a different call.
        """
        call = self._call
        label = self.label
        connection = call.communicator.connection
        host = connection.host_transport
        for peer in host.waiting_order(list(self.pending)):
            wait = Wait(
                label,
                self.timeout_start,
                peer,
                self._numbers[peer],
                previous=call.endpoint.sequence_numbers.get(peer, 0),
                timeout=self.timeout,
            )
            self._activity.begin_wait(wait)
            since = time.monotonic()
            envelope = host.receive_envelope(peer, self.deadline, label)
            call.statistics.add_wait(connection.global_ranks[peer], time.monotonic() - since)
            self._accept(peer, envelope, results)

        self._activity.end_wait()
        self._sequence.record_matched(label)  # The deadlock proof needs this (see progress.py).
        if not call.is_backward:
            call.endpoint.record_exchange(label)

    def receive_after_failure(self) -> None:
        """After a failure, verify any pending envelopes that the peers had already sent."""
        connection = self._call.communicator.connection
        connection.wait_for_confirmations(list(self.pending))
        for peer in list(self.pending):
            with suppress(RuntimeError, OSError):
                self._accept(peer, connection.host_transport.receive_envelope(peer, 0, self.label))

    def _accept(self, peer: int, envelope: bytes, results: Sequence[Tensor] = ()) -> None:
        call = self._call
        route, key, local_bits = self.pending.pop(peer)
        bits = route.verify(envelope, key, self.label)
        # An accelerator's native collectives don't compare grad modes until after their last round.
        is_relayed = call.plan.native and call.on_device_backend
        if not call.is_backward and not is_relayed and loses_gradient(bits | local_bits):
            here, there = f"rank {call.communicator.rank}", f"rank {peer}"
            if bits & NO_GRAD:
                raise lost_gradient_error(call.plan, bits, receiver=there, sender=here)
            raise lost_gradient_error(call.plan, local_bits, receiver=here, sender=there)
        self.received_bits[peer] = bits
        if route.incoming.images:
            self.channels_last += select_by_bits(route.incoming.images, route.layouts_of(envelope))
        if route.has_any_length:
            self.received_bytes[peer] = route.payload_of(envelope)
        elif route.inline_bytes:
            data = BytesIO(envelope)
            data.seek(-route.inline_bytes, SEEK_END)
            for j in route.incoming.inline:
                data.readinto(memory_of(results[j]))

    def describe_payload_wait(self, peer: int) -> Wait:
        """Describe a wait for the payload that follows a peer's envelope.

        This doesn't need ``previous``, because a peer still sends payloads after ``close()``.
        """
        number = self._numbers[peer]
        return Wait(
            self.label, self.timeout_start, peer, number, payload=True, timeout=self.timeout
        )

    def add_channels_last(self, results: Iterable[int]) -> None:
        """Record results in channels-last order that this rank sent to itself."""
        self.channels_last += results

    def merge_bits(self, bits: int) -> None:
        """Replace each peer's gradient bits with a single entry that combines all ranks' bits."""
        any_peer = next(iter(self.received_bits))
        self.received_bits = {any_peer: bits}

    def extend_deadline(self, seconds: float) -> None:
        """Extend the timeout so that it only counts the time an async exchange spends blocked."""
        self.timeout_start += seconds
        self.deadline += seconds


def record_checkpointed_call(node: Any, label: Label) -> None:
    """Store a call on its reentrant checkpoint's autograd node, so we can recognize the repeat."""
    node.metadata[_call_key(label)] = True


def _call_key(label: Label) -> object:
    # The line tells a repeat from a Function's backward that sends gradients with the same options.
    return label.description.call_fields, str(label.call_site)


def _pass_kind_in_backward(call: Call, label: Label) -> int:
    """Return how to tag the envelopes of an exchange that runs during a backward pass.

    An exchange that's rerun by an activation checkpoint is tagged ``REPEATED``, so it can't be
    matched with a new call on another rank. All other exchanges are tagged ``NO_FORWARD``.
    """
    if call.is_backward:
        return NO_FORWARD
    # A forward exchange during a backward pass must come from either an activation checkpoint or a
    # hook.
    if call.grad or torch.is_grad_enabled() or inside_checkpoint() or inside_reentrant_checkpoint():
        return REPEATED
    node: Any = running_node()
    if node is not None and node.metadata and _call_key(label) in node.metadata:
        return REPEATED  # A hand-written checkpoint is repeating a call under no_grad.
    return NO_FORWARD  # A call from a hook may match one that another rank makes after backward.
