"""Runs an exchange asynchronously, returning to the caller once the payload is posted.

For CPU tensors, the messages are posted immediately, and the peers' envelopes aren't checked until
the wait or the next exchange, whichever comes first. As a result, at most one exchange is
unverified at a time, and its results are never exposed before it's verified.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from .._network.transports.device import current_stream, wait_for_stream
from .._protocol.description import Label
from .._utils.capture import is_capturing
from .._utils.reporting import rank_error
from .call import Call
from .request import Request, exchange_scope


def start(
    call: Call,
    tensors: Sequence[Tensor | None],
    *,
    fill: float = 0,
    bits: Mapping[int, int] | None = None,
    forward: Label | None = None,
) -> AsyncRequest:
    """Start an exchange like ``request.run``, but return without waiting for the payload.

    Call :meth:`AsyncRequest.wait` to get the results.
    """
    call.communicator.claim_for_this_thread()
    with exchange_scope(call, "post"):
        request = AsyncRequest(call, tensors, fill, bits, forward)
        request.resume(request.post)
        request.track()
    return request


class AsyncRequest(Request):
    """A request that pauses its timeout between stages. Create one with :func:`start`."""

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
        """Run the request's next stage. Time between stages doesn't count toward the timeout."""
        communicator = self._call.communicator
        self.handshake.extend_deadline(time.monotonic() - self._paused_at)
        try:
            communicator.mark_busy(self.handshake.label)
            stage()
        except BaseException as error:  # noqa: BLE001 - re-raised by fail
            self._has_failed = True  # Make sure any later wait also raises an error.
            self.fail(error)
        finally:
            communicator.mark_idle()
        self._paused_at = time.monotonic()

    def post(self) -> None:
        """Post the messages, without waiting for the peers' envelopes if possible."""
        super().post()
        if self.handshake.pending:
            communicator = self._call.communicator
            # All of this rank's payloads are posted, even though the envelopes haven't arrived.
            communicator.sequence.record_matched(self.handshake.label)
            communicator.verify_later(self._verify_late)

    def _receive_envelopes(self) -> None:
        host = self._call.communicator.connection.host_transport
        if self._call.device.type != "cpu" or not host.may_verify_late():
            super()._receive_envelopes()

    def _verify_late(self) -> None:
        self.resume(lambda: self.handshake.receive(self.results))

    def track(self) -> None:
        """Make sure the messages are completed before this rank exits, unless they use NCCL."""
        if not self._call.on_device_backend:
            self._call.communicator.track(self)

    def wait(self) -> list[Tensor]:
        """Wait for the results: one tensor per receive, or ``None`` for a ``None`` gradient.

        Raises:
            ArgumentError: A CUDA graph is being captured, but the exchange started before the
                capture did.
            ExchangeError: The exchange timed out, lost a peer, or didn't match a peer's call.
        """
        if not self._is_captured and is_capturing():
            raise rank_error(
                self._call.communicator,
                self._call.plan.operation,
                "a CUDA graph is being captured, but this exchange started before the capture, so"
                " replays wouldn't repeat it",
                "Start the exchange inside the capture. If replays should all use this one result,"
                " call wait() before the capture instead.",
            )
        self.complete()
        results = self.results
        # Break a reference cycle: the results own the autograd graph, which owns this object.
        self.results = []
        self._inputs = []
        self._payloads = None
        return results

    def complete(self) -> None:
        """Finish the exchange. Safe to call in any mode, on any stream, and more than once."""
        communicator = self._call.communicator
        with exchange_scope(self._call, "wait"):
            communicator.check_not_busy()
            communicator.untrack(self)
            if self.handshake.pending or self._has_failed:
                communicator.verify_latest()  # Only the latest exchange can be unverified.
            buffers = [x.tensor for x in self._payloads.messages] if self._payloads else []
            wait_for_stream(self._stream, [*self.results, *self._inputs, *buffers])
            if not self._is_finished:
                with torch.inference_mode():  # The results may be inference tensors.
                    self.resume(self.finish)
                self._is_finished = True

    def __del__(self) -> None:
        # If a message's handle is dropped, gloo loses the message and may write to freed memory. So
        # if nobody waited for this request, keep it alive and complete it before the next exchange.
        has_works = self._payloads is not None and self._payloads.works
        if has_works and not self._call.communicator.connection.is_closed:
            self._call.communicator.defer(self.wait)
            # The garbage collector may have already cleared the communicator's weak reference.
            self.track()
