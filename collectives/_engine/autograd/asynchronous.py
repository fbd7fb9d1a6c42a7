"""Runs a plan differentiably, returning before the results arrive.

The start and the wait are separate autograd nodes that swap roles in the backward pass. This lets
the computation between them overlap with communication in both passes. The bottom row shows what
each node does in backward::

    inputs --> _Start --empty output--> _Wait --> results
               waits for the gradients  starts sending the gradients
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, override

import torch
from torch import Tensor

from ..._network.transports.device import current_stream, deferred_stream_wait, wait_for_stream
from ..._protocol.plan import Plan, Spec
from ..._utils.reporting import rank_error
from ..._utils.torch_internals import (
    after_backward,
    forward_ad_active,
    inside_backward,
    transforms_active,
    will_run_backward,
)
from ...errors import ExchangeError
from .. import async_request, guards
from ..call import Call, Signature, prepare_call
from ..endpoint import Endpoint
from ..entry_points import short_traceback
from ..gradient_flow import GradientFlow, RequiresGradFlags, find_aliases
from ..order import Chain
from .communicate import (
    Backward,
    Gradients,
    allow_backward,
    communicate,
    find_call,
    finish_backward,
    record_without_backward,
)
from .dry_run import is_dry_run
from .token import (
    CallbackNode,
    ChainPosition,
    apply_ordered,
    empty_output,
    prepare_inputs,
    record_no_grad_exchange,
)


def start_communicate(
    endpoint: Endpoint,
    plan: Plan,
    tensors: Sequence[Tensor],
    expected: Sequence[Spec] | None = None,
    *,
    fill: float = 0,
    device: torch.device | None = None,
) -> Callable[[], Sequence[Tensor]]:
    """Start an async ``communicate`` and return a function that waits for the results."""
    communicator = endpoint.communicator
    is_local = communicator.is_single_process or is_dry_run(communicator, tensors)
    if is_local or transforms_active() or forward_ad_active():
        return deferred_stream_wait(
            communicate(endpoint, plan, tensors, expected, fill=fill, device=device)
        )
    guards.before_call(endpoint, communicator, plan.name)
    call, tensors = find_call(endpoint, plan, tensors, expected, fill, device)
    if call.grad_flags is not None:
        return _start_recorded(call, call.grad_flags, tensors, fill)
    request = async_request.start(call, tensors, fill=fill)
    if call.grad:
        record_no_grad_exchange(endpoint, call.device)
    return request.wait


def start_gradient_exchange(
    endpoint: Endpoint,
    plan: Plan,
    gradients: Sequence[Tensor | None],
    specs: Sequence[Spec],
    *,
    device: torch.device,
    expected: Sequence[Spec] | None = None,
) -> Callable[[], Sequence[Tensor | None]]:
    """Start sending gradients from a hand-written backward, and return a wait function.

    ``specs`` describes the plan's sends, and also its receives unless you pass ``expected``. A
    gradient is received as ``None`` if it was sent as ``None`` or has no source rank. The caller
    must always call the wait function.
    """
    inputs = [Signature(shape, dtype, device) for shape, dtype in specs]
    call = prepare_call(endpoint, plan, inputs, expected, device, grad=False, phase="backward")
    return async_request.start(call, gradients).wait


def _start_recorded(
    call: Call, grad_flags: RequiresGradFlags, tensors: Sequence[Tensor], fill: float
) -> Callable[[], Sequence[Tensor]]:
    """Start an exchange. If it needs a backward, the wait adds it to the autograd graph."""
    communicator = call.communicator
    if not grad_flags.has_sends:
        allow_backward(call)
    # Use no_grad rather than detach(). The engine has to see the original inputs to decide whether
    # to copy them before sending (see needs_snapshot).
    with torch.no_grad():
        request = async_request.start(call, tensors, fill=fill, bits=grad_flags.bits)
    started = _StartedExchange(call, grad_flags, request, tensors)
    inputs = prepare_inputs(communicator, tensors) if call.is_chained else tensors
    start_output = _Start.apply(started, *inputs)
    # If the exchange starts inside an activation checkpoint, all ranks have to start it again
    # during recomputation, even if they wait for it outside the checkpoint.
    record_no_grad_exchange(call.endpoint, call.device)
    unwaited = _Unwaited(started)
    stream = current_stream(call.device)

    def wait() -> Sequence[Tensor]:
        results = request.wait()
        unwaited.cancel()
        flow = started.flow()
        if flow.is_no_grad:
            record_without_backward(call)
            allow_backward(call)  # join may have been called since the exchange started.
            return results
        if call.plan.has_ties:
            wait_for_stream(stream, tensors)
        state = (
            started,
            Backward(call, started.label, grad_flags, flow, tensors, results),
            results,
        )
        # Only the _Wait node goes on the token chain, because a backward pass may run between
        # starting the exchange and waiting for it. If the user waits for a collective after calling
        # join, _Wait stays off the chain too. Only one rank might be reading the result (e.g. a
        # sum), so the backward exchange should only run if a loss depends on that result.
        is_late = unwaited.is_joined and call.plan.collective
        start = prepare_inputs(communicator, [start_output]) if is_late else [start_output]
        is_on_chain = call.is_chained and not is_late
        outputs = apply_ordered(_Wait, communicator, state, start, is_chained=is_on_chain)
        guards.after_recording(call, started.label, flow, tensors, outputs)
        return outputs[: len(results)]

    return wait


class _StartedExchange:
    """State shared by an async exchange's autograd nodes. It doesn't keep inputs or results."""

    def __init__(
        self,
        call: Call,
        grad_flags: RequiresGradFlags,
        request: async_request.AsyncRequest,
        tensors: Sequence[Tensor],
    ) -> None:
        self.call = call
        self.grad_flags = grad_flags
        self.label = request.handshake.label
        self._handshake = request.handshake
        self._aliases = find_aliases(tensors)
        self._wait_for_gradients: Callable[[], Gradients] | None = None

    def flow(self) -> GradientFlow:
        """Return which transfers have a gradient. The envelopes must already be verified."""
        return self.grad_flags.resolve(self._handshake.received_bits, self._aliases)

    def expect_gradients(self, wait: Callable[[], Gradients]) -> None:
        """Store the wait function from :meth:`Backward.start` for :meth:`take_gradients`."""
        self._wait_for_gradients = wait

    def take_gradients(self, ctx: Any) -> Gradients:
        """Wait for each input's gradient. Called from the backward of the autograd node ``ctx``."""
        wait = self._wait_for_gradients
        assert wait is not None
        self._wait_for_gradients = None  # Don't let the graph keep the gradients alive.
        gradients = wait()
        finish_backward(ctx, self.call, gradients, self.grad_flags.requires_grad)
        return gradients


class _Start(torch.autograd.Function):
    """Connects an async exchange's inputs to an empty output. Its backward waits for gradients."""

    @staticmethod
    @override
    def forward(ctx: Any, started: _StartedExchange, *_inputs: Tensor) -> Tensor:
        ctx.started = started
        ctx.set_materialize_grads(False)
        return empty_output(started.call.device)

    @staticmethod
    @override
    @short_traceback
    def backward(ctx: Any, _: Tensor | None) -> tuple[Any, ...]:
        return None, *ctx.started.take_gradients(ctx)


class _Wait(torch.autograd.Function):
    """Connects :class:`_Start`'s output to the results. Its backward starts sending gradients."""

    @staticmethod
    @override
    def forward(
        ctx: Any,
        position: ChainPosition,
        _token: Tensor,
        state: tuple[_StartedExchange, Backward, list[Tensor]],
        start_output: Tensor,
    ) -> Any:
        ctx.started, ctx.backward_pass, results = state
        ctx.start_node = start_output.grad_fn
        return ctx.backward_pass.record_forward(ctx, position, results)

    @staticmethod
    @override
    @short_traceback
    def backward(ctx: Any, _: Tensor | None, *grad_outputs: Tensor | None) -> tuple[Any, ...]:
        (token,) = ctx.chain_position.begin_backward(ctx)
        started = ctx.started
        started.expect_gradients(ctx.backward_pass.start(token, grad_outputs))
        grad_start = None
        if not will_run_backward(ctx.start_node):
            has_gradient = any(x is not None for x in started.take_gradients(ctx))
            if has_gradient:
                # If the inputs' graph was freed, prepare_inputs or freed_inputs.py raises an error
                # when it sees this gradient. Otherwise, autograd ignores it.
                grad_start = empty_output(started.call.device)
        return None, None, None, grad_start


class _Unwaited:
    """Stands in for the :class:`_Wait` node if ``join`` is called before the exchange's wait.

    Any peer that did wait will run the backward exchange, even if it only wanted to log the result,
    so this rank has to run it as well. We do that even if the user dropped the handle, because the
    handle's lifetime may depend on the garbage collector. The stand-in autograd node isn't
    connected to the inputs, since a later wait may still need their graph.

    Attributes:
        is_joined: Whether ``join`` was called before the wait.
    """

    def __init__(self, started: _StartedExchange) -> None:
        self.is_joined = False
        self.call = call = started.call
        self._started = started
        self._chain: Chain | None = None
        # We can only add a stand-in node if the exchange uses envelopes. Without them, we couldn't
        # tell a None gradient from a lost one.
        if call.is_chained and call.has_envelopes and not inside_backward():
            self._chain = call.communicator.order.open_chain()
            self._chain.add_unwaited(started.label.number, self)

    def cancel(self) -> None:
        """Stop the next ``join`` from adding a stand-in node for this exchange."""
        if self._chain is not None:
            self._chain.remove_unwaited(self._started.label.number)

    def has_backward(self) -> bool:
        """Return whether any of the exchange's transfers has a gradient."""
        return not self._started.flow().is_no_grad

    def record(self) -> None:
        """Add the stand-in autograd node to the token chain."""
        self.is_joined = True
        state = (self.call.device, self.start_backward)
        apply_ordered(CallbackNode, self.call.communicator, state, [])

    def start_backward(self, token: Tensor) -> None:
        """Tell the peers that this rank has no gradients, without blocking the backward pass."""
        call = self.call
        started = self._started
        call.communicator.verify_latest()
        flow = started.flow()
        if flow.is_no_grad:
            return
        guards.after_recording(call, started.label, flow, (), ())  # join didn't know the flow yet.
        # Dummy values for the tie handling in max and min, chosen so that no input equals the
        # result. It doesn't matter how the gradients are split, since they're all None.
        zero = torch.zeros((), device=call.device)
        inputs = [zero.expand(spec.shape) for spec in call.sent]
        results = [zero + 1] * len(inputs)
        backward = Backward(call, started.label, started.grad_flags, flow, inputs, results)
        wait = backward.start(token, [None] * len(call.expected))
        after_backward(lambda: self._reject_gradients(wait()))

    def _reject_gradients(self, gradients: Gradients) -> None:
        if any(gradient is not None for gradient in gradients):
            raise rank_error(
                self.call.communicator,
                str(self._started.label),
                "another rank's loss uses the result, but this rank never waited for it",
                "Call wait() on all ranks before calling join() on the loss.",
                kind=ExchangeError,
            )
