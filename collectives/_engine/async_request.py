"""Runs an exchange asynchronously, returning to the caller once the payload is posted.

For CPU tensors, the messages are posted at once, and the peers' envelopes are left to the wait or
to the next exchange. So at most one exchange is unverified, and nobody has seen its results.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import torch

from .._network.transports.device import current_stream, wait_for_stream
from .._utils.capture import is_capturing
from .._utils.reporting import rank_error
from .request import Request, exchange_scope

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from torch import Tensor

    from .._protocol.description import Label
    from .call import Call


def start(
    call: Call,
    tensors: Sequence[Tensor | None],
    *,
    fill: float = 0,
    bits: Mapping[int, int] | None = None,
    forward: Label | None = None,
) -> AsyncRequest:
    """Like ``request.run``, but leave the last stage to :meth:`AsyncRequest.wait`."""
    call.communicator.claim_for_this_thread()
    with exchange_scope(call, "post"):
        request = AsyncRequest(call, tensors, fill, bits, forward)
        request.resume(request.post)
        request.track()
    return request


class AsyncRequest(Request):
    """A request whose timeout pauses between its stages. Use :func:`start` to create it."""

    is_async = True

    def __init__(
        self,
        call: Call,
        tensors: Sequence[Tensor | None],
        fill: float,
        bits: Mapping[int, int] | None,
        forward: Label | None,
    ) -> None:
        super().__init__(call, tensors, fill, bits, forward)
        self._stream = current_stream(call.device)
        self._is_captured = is_capturing()
        self._paused_at = time.monotonic()
        self._is_finished = False
        self._has_failed = False

    def resume(self, stage: Callable[[], None]) -> None:
        """Run a stage. The time since the previous stage does not count toward the timeout."""
        progress = self._call.communicator.progress
        self.handshake.extend_deadline(time.monotonic() - self._paused_at)
        try:
            progress.busy_with = self.handshake.label
            stage()
        except BaseException as error:  # noqa: BLE001 - re-raised by fail
            self._has_failed = True  # A later wait must raise too.
            self.fail(error)
        finally:
            progress.busy_with = None
        self._paused_at = time.monotonic()

    def post(self) -> None:
        """Post the messages, if possible without waiting for the envelopes of the peers."""
        super().post()
        if self.handshake.pending:
            communicator = self._call.communicator
            # Tell the watchdog that no payload of this rank is still waiting for an envelope.
            communicator.progress.last_matched.update(self.handshake.label.sequence_numbers)
            communicator.verify_later(self._verify_late)

    def _receive_envelopes(self) -> None:
        host = self._call.communicator.connection.host_transport
        if self._call.device.type != "cpu" or not host.may_verify_late():
            super()._receive_envelopes()

    def _verify_late(self) -> None:
        self.resume(lambda: self.handshake.receive(self.results))

    def track(self) -> None:
        """Make this rank complete the messages before it leaves, unless NCCL carries them."""
        if not self._call.on_device_backend:
            self._call.communicator.in_flight.add(self)

    def wait(self) -> list[Tensor]:
        """Return one tensor per receive of the plan, or ``None`` if its gradient is ``None``.

        Raises:
            ArgumentError: A CUDA graph is being captured that does not contain the start.
            ExchangeError: The exchange timed out, lost a peer, or does not match.
        """
        if not self._is_captured and is_capturing():
            raise rank_error(
                self._call.communicator,
                self._call.plan.operation,
                "a CUDA graph is being captured, and its replays would not repeat an exchange that"
                " started before it",
                "call wait() before the capture, or start the exchange inside it",
            )
        self.complete()
        results = self.results
        # The results own the autograd graph, which owns this object. Break the cycle.
        self.results = []
        self._inputs = []
        self._payloads = None
        return results

    def complete(self) -> None:
        """Finish the exchange, in any mode and on any stream. A second call does no harm."""
        communicator = self._call.communicator
        with exchange_scope(self._call, "wait"):
            communicator.check_not_busy()
            communicator.in_flight.discard(self)
            if self.handshake.pending or self._has_failed:
                communicator.verify_latest()  # Only the latest exchange can be unverified.
            buffers = [x.tensor for x in self._payloads.messages] if self._payloads else []
            wait_for_stream(self._stream, [*self.results, *self._inputs, *buffers])
            if not self._is_finished:
                with torch.inference_mode():  # The results may be inference tensors.
                    self.resume(self.finish)
                self._is_finished = True

    def __del__(self) -> None:
        # gloo loses a message whose handle is dropped, and may write into freed memory. A request
        # that nobody waits for is therefore completed before the next exchange.
        has_works = self._payloads is not None and self._payloads.works
        if has_works and not self._call.communicator.connection.is_closed:
            self._call.communicator.defer(self.wait)
            self.track()  # The garbage collector may have cleared the weak references.
