"""One exchange in flight: verify the headers, post the payload, and wait for it.

In the backward pass a gradient may be absent (``None``), which differs from zero. Its payload is
sent as zeros, so that message sizes stay fixed, and a presence mask is sent on the control plane.
The receiver thus learns which gradients are absent without reading device memory.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NoReturn, cast

import torch
from torch.autograd.graph import increment_version

from ..transport import Message
from ..transport.device import DeviceTransport, current_stream, take_over_from
from ..utils.memory import allocate
from ..utils.torch_internals import is_zero_tensor
from .headers import HeaderCheck, control_message, time_until
from .messages import dissemination, step_digest
from .watchdog import describe

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from torch import Tensor

    from ..transport import PayloadTransport, Work
    from .communicator import Communicator
    from .flight_recorder import Entry
    from .messages import Bucket
    from .prepared import Options, PreparedCall

_LAST_POST_TIMEOUT = 1.0  # Seconds that a failed exchange waits for NCCL to connect.


class Request:
    """A posted exchange, which must be kept alive until ``wait`` returns.

    gloo loses a message whose handle is dropped, and may write into freed memory.
    """

    def __init__(
        self,
        communicator: Communicator,
        call: PreparedCall,
        tensors: Sequence[Tensor | None],
        entry: Entry,
        options: Options,
        timeout: float,
    ) -> None:
        self.entry = entry
        self._communicator, self._call = communicator, call
        self._options, self._timeout = options, timeout
        self._stream = current_stream(call.device)
        self._works: list[Work] = []
        self._headers: HeaderCheck | None = None
        self._header_seconds = 0.0
        self._unpack: list[tuple[Bucket, Tensor]] = []
        # Each entry pairs result indices with their presence mask.
        self._masks: list[tuple[Sequence[int], bytearray]] = []
        # Multiplying by an odd constant maps distinct sequence numbers to distinct tags.
        step = step_digest(entry.description.step, entry.description.loop)
        self._salt = entry.sequence_number * 0x9E3779B1 ^ step
        try:
            self._inputs = self._fill_absent(tensors)
            self.results = self._allocate_results()
            self._messages = [self._message(bucket) for bucket in call.messages.buckets]
        except BaseException as error:  # a local failure, such as running out of memory
            if communicator.size > 1:
                communicator.leave(f"raised {describe(error)}", failed=True)
            raise
        try:
            if entry.peers:
                self._post(tensors)
        except BaseException as error:  # noqa: BLE001 - re-raised by _fail
            self._fail(error)

    # ---- buffers ---------------------------------------------------------------------------------

    def _fill_absent(self, tensors: Sequence[Tensor | None]) -> Sequence[Tensor]:
        """Replace absent gradients with zeros, and record the absences that are known locally."""
        call = self._call
        if not call.is_backward:
            return cast("Sequence[Tensor]", tensors)
        absent = [*call.messages.fills, *(j for i, j in call.messages.copies if tensors[i] is None)]
        self._masks.append((absent, bytearray(len(absent))))
        return [
            torch.zeros(shape, dtype=dtype, device=call.device) if x is None else x
            for x, (shape, dtype) in zip(tensors, call.sent, strict=True)
        ]

    def _allocate_results(self) -> list[Tensor]:
        call, options = self._call, self._options
        if options.out is None:
            results = [allocate(shape, dtype, call.device) for shape, dtype in call.expected]
        else:
            results = list(options.out)
        for i, j in call.messages.copies:
            source, result = self._inputs[i], results[j]
            if source.dtype.itemsize == 1:  # copy_() does not support every packed dtype
                source, result = source.view(torch.uint8), result.view(torch.uint8)
            result.copy_(source)
        for j in call.messages.fills:
            # Some dtypes, such as float4, support zero_() but not fill_().
            results[j].fill_(options.fill) if options.fill else results[j].zero_()
        return results

    def _message(self, bucket: Bucket) -> Message:
        first, *others = bucket.indices
        if bucket.receive:
            buffer = self.results[first]
            if others or not buffer.is_contiguous():
                buffer = buffer.new_empty(sum(bucket.sizes))
                self._unpack.append((bucket, buffer))
        elif others:
            buffer = torch.cat([self._inputs[i].flatten() for i in bucket.indices])
        else:
            buffer = _materialize(self._inputs[first])
        return Message(buffer, bucket.peer, self._tag(bucket.digest), bucket.receive)

    def _tag(self, digest: int) -> int:
        return (digest ^ self._salt) & 0x7FFFFFFF

    # ---- posting ---------------------------------------------------------------------------------

    def _post(self, tensors: Sequence[Tensor | None]) -> None:
        communicator, call, entry = self._communicator, self._call, self.entry
        transport, verify = communicator.payload_transport(call.device), entry.description.verify
        start = communicator.recorder.begin_wait(entry)
        deadline = start + self._timeout
        if transport.tagged or verify != "off":
            communicator.connect_peers(entry.peers, self._timeout)
        if call.plan.collective:
            if verify != "off":
                self._verify_collective(tensors, deadline)
            self._post_collective(transport, deadline)
        else:
            if call.is_backward and verify != "off":
                self._post_masks(tensors)
            if verify == "always" or (verify == "auto" and not transport.tagged):
                self._headers = HeaderCheck(communicator.control, entry)
                self._headers.run(entry.peers, deadline)
                self._headers = None
            self._post_payload(transport, partial(transport.post, self._messages, entry), deadline)
        self._header_seconds = time.monotonic() - start
        communicator.recorder.end_wait()

    def _post_payload(
        self, transport: PayloadTransport, post: Callable[[], Sequence[Work]], deadline: float
    ) -> None:
        """Call ``post``, which can block until NCCL has connected if this call is new."""
        if self._call.is_connected or not isinstance(transport, DeviceTransport):
            self._works += post()
        else:
            self._works += self._communicator.connect_device(post, self.entry.peers, deadline)
            self._call.is_connected = True

    def _post_masks(self, gradients: Sequence[Tensor | None]) -> None:
        messages = []
        for (peer, receive), indices in self._call.indices_by_peer.items():
            if receive:
                mask = bytearray(len(indices))
                self._masks.append((indices, mask))
            else:
                mask = bytearray([gradients[i] is not None for i in indices])
            tag = self._tag(self.entry.peers[peer][receive])
            messages.append(control_message(mask, peer, tag, receive=receive))
        self._works += self._communicator.control.post(messages, self.entry)

    def _verify_collective(self, tensors: Sequence[Tensor | None], deadline: float) -> None:
        """Verify in O(log n) rounds that all ranks have reached this collective.

        The rounds also OR the presence masks: a result is absent only if every rank's input is.
        """
        control, entry = self._communicator.control, self.entry
        self._headers = HeaderCheck(control, entry)
        mask = bytearray([x is not None for x in tensors])
        for peers in dissemination(control.rank, control.size):
            masks, messages = [mask], []
            for peer in peers if self._call.is_backward else ():
                masks.append(bytearray(len(mask)))
                tag = self._tag(entry.peers[peer][0])
                messages.append(control_message(mask, peer, tag, receive=False))
                messages.append(control_message(masks[-1], peer, tag, receive=True))
            self._works += control.post(messages, entry)
            self._headers.run(peers, deadline)
            self._wait_for_works(deadline)
            mask = bytearray(map(any, zip(*masks, strict=True)))
        self._masks.append((range(len(mask)), mask))

    def _post_collective(self, transport: PayloadTransport, deadline: float) -> None:
        plan = self._call.plan
        root = plan.sends[0].peer or 0
        self._inputs = [_materialize(x) for x in self._inputs]
        post = cast("DeviceTransport", transport).post_collective

        def post_all() -> list[Work]:
            pairs = zip(self._inputs, self.results, strict=True)
            return [work for x, result in pairs for work in post(plan.collective, x, result, root)]

        self._post_payload(transport, post_all, deadline)
        if plan.collective == "reduce" and root != self._communicator.rank:
            self._masks.append((range(len(self.results)), bytearray(len(self.results))))

    # ---- completion ------------------------------------------------------------------------------

    def wait(self) -> list[Tensor]:
        """Return one tensor per receive of the plan, or ``None`` for an absent gradient.

        Raises:
            ExchangeError: The exchange timed out, was mismatched, or lost a peer.
        """
        with self._communicator.profiling_context(self._call, "wait"):
            if self._stream is not None:
                take_over_from(self._stream, [*self.results, *(m.tensor for m in self._messages)])
            results = self.finish()
        # The results own the autograd graph, which owns this object. Break the cycle.
        self.results, self._inputs, self._messages, self._unpack = [], (), [], []
        return results

    def finish(self) -> list[Tensor]:
        """Do the same as :meth:`wait`, inside the caller's profiler range."""
        entry, results = self.entry, self.results
        start = self._communicator.recorder.begin_wait(entry) - self._header_seconds
        try:
            self._wait_for_works(start + self._timeout)
            for bucket, buffer in self._unpack:
                for i, piece in zip(bucket.indices, buffer.split(bucket.sizes), strict=True):
                    results[i].copy_(piece.view_as(results[i]))
        except BaseException as error:  # noqa: BLE001 - re-raised by _fail
            self._fail(error)
        for buffer in self._options.out or ():
            if not buffer.is_inference():
                increment_version(buffer)  # The transport wrote to it without telling autograd.
        for indices, mask in self._masks:
            for i, present in zip(indices, mask, strict=True):
                if not present:
                    results[i] = cast("Tensor", None)
        entry.finish()
        seconds, waited = entry.finished - entry.started, entry.finished - start
        self._call.statistics.add(self._call.messages, seconds, waited)
        return results

    def _wait_for_works(self, deadline: float) -> None:
        for work in self._works:
            work.wait(time_until(deadline))
        self._works.clear()

    def _fail(self, error: BaseException) -> NoReturn:
        failure = self._communicator.fail(self, error, self._timeout)
        transport = self._communicator.payload_transport(self._call.device)
        if self._headers is not None and not transport.tagged:
            # A peer whose header matched posts its payload regardless of our other peers. Complete
            # those transfers, or its stream would hang until NCCL's timeout.
            matched = self._headers.matched_peers()
            messages = [message for message in self._messages if message.peer in matched]
            post = partial(transport.post, messages, self.entry)
            with suppress(RuntimeError):
                self._post_payload(transport, post, time.monotonic() + _LAST_POST_TIMEOUT)
        if failure is error:
            raise error
        raise failure from error


def _materialize(tensor: Tensor) -> Tensor:
    """Return a contiguous tensor whose memory holds its values, without lazy conj or neg bits."""
    is_wrapper = type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
    if is_wrapper or is_zero_tensor(tensor):
        # A gradient may have no memory of its own, like an AsyncCollectiveTensor or a ZeroTensor.
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device).copy_(tensor)
    return (tensor.resolve_conj() if tensor.is_complex() else tensor).resolve_neg().contiguous()
