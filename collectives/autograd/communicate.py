"""Runs a plan differentiably. Every operation communicates through this module.

The backward of an exchange runs the reversed plan, which returns each gradient to the rank that
sent the tensor. An absent gradient stays ``None``, as it would in a single process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from ..engine import request
from ..engine.call import prepare_call
from ..engine.request import Options
from ..utils.torch_internals import forward_ad_active, transforms_active, will_run_backward
from . import compile as compiled
from . import transforms
from .absent import propagate_absence
from .arguments import (
    check_not_vectorized,
    drop_integers,
    make_call,
    none_for_integers,
    send_tangents,
)
from .token import Link, apply_ordered, configure_outputs, prepare_inputs

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ..engine.call import Call, ExchangeLike
    from ..engine.description import Label
    from ..engine.messages import Spec
    from ..engine.plan import Plan
    from ..engine.request import Request


def communicate(
    exchange: ExchangeLike,
    plan: Plan,
    tensors: Sequence[Tensor],
    expected: Sequence[Spec] | None = None,
    *,
    fill: float = 0,
    out: Sequence[Tensor] | None = None,
    timeout: float | None = None,
    device: torch.device | None = None,
) -> Sequence[Tensor]:
    """Send one tensor per send of the plan, and return one tensor per receive.

    Args:
        exchange: The Exchange to communicate over.
        plan: The transfers of this rank. Gradients follow the reversed plan.
        tensors: The tensors to send. They need not be contiguous.
        expected: The shape and dtype of each received tensor. Defaults to those of ``tensors``.
        fill: The value of results that have no source rank.
        out: Buffers to receive into.
        timeout: The timeout in seconds. Defaults to that of the Exchange.
        device: The device of the results, needed only if ``tensors`` may be empty.

    Raises:
        ArgumentError: If an argument is invalid. Nothing has been sent in that case.
        ExchangeError: If communication fails.
    """
    if torch.compiler.is_compiling():
        return compiled.communicate(exchange, plan, tensors, expected, fill, timeout)
    communicator = exchange._communicator
    call, options, tensors = make_call(
        communicator, exchange, plan, tensors, expected, fill, out, timeout, device
    )
    if transforms_active():
        return transforms.communicate(call, options, tensors)
    if not _needs_autograd(call):
        return request.run(call, tensors, options)[1]
    return _run_recorded(call, options, tensors)


def start_communicate(
    exchange: ExchangeLike,
    plan: Plan,
    tensors: Sequence[Tensor],
    expected: Sequence[Spec] | None = None,
    *,
    fill: float = 0,
    out: Sequence[Tensor] | None = None,
    timeout: float | None = None,
) -> Callable[[], Sequence[Tensor]]:
    """Start :func:`communicate` asynchronously, and return a function that waits for the results.

    Starting and waiting are separate autograd nodes that swap roles in the backward pass, so the
    computation between them overlaps with communication in both passes.
    """
    communicator = exchange._communicator
    call, options, tensors = make_call(
        communicator, exchange, plan, tensors, expected, fill, out, timeout
    )
    if transforms_active() or forward_ad_active():
        arrived = communicate(
            exchange, plan, tensors, expected, fill=fill, out=out, timeout=timeout
        )
        return lambda: arrived
    if not _needs_autograd(call):
        return request.start(call, tensors, options).wait
    state = _ExchangeState(call, options)
    inputs, _ = prepare_inputs(communicator, tensors)
    buffers = _Start.apply(state, *inputs)  # type: ignore[no-untyped-call]
    # Only the wait is on the token chain, because a backward pass may run before it.
    return lambda: apply_ordered(_Wait, communicator, state, *buffers)


def start_gradient_exchange(
    exchange: ExchangeLike,
    plan: Plan,
    gradients: Sequence[Tensor | None],
    sent: Sequence[Spec],
    expected: Sequence[Spec],
    *,
    device: torch.device,
    timeout: float | None = None,
) -> Callable[[], Sequence[Tensor | None]]:
    """Start sending gradients from a hand-written backward, and return a function that waits.

    ``sent`` and ``expected`` describe the sends and receives of the plan. A gradient that is
    ``None``, or that has no source rank, arrives as ``None``. The caller must always wait.
    """
    call = prepare_call(
        exchange, plan, tuple(sent), expected, device=device, grad=False, phase="backward"
    )
    return request.start(call, gradients, Options(timeout=timeout or 0)).wait


def _needs_autograd(call: Call) -> bool:
    return call.differentiable and (call.grad or forward_ad_active())


def _run_recorded(
    call: Call,
    options: Options,
    tensors: Sequence[Tensor | None],
    gradient_of: Tensor | None = None,
) -> Sequence[Tensor]:
    """Run an exchange and record it in the autograd graph."""
    state = _ExchangeState(call, options)
    return apply_ordered(_Communicate, state.communicator, state, *tensors, gradient_of=gradient_of)


class _ExchangeState:
    """The communication of one exchange in both passes, shared by its autograd nodes."""

    label: Label
    _request: Request
    _wait_for_gradients: Callable[[], Sequence[Tensor | None]]

    def __init__(self, call: Call, options: Options) -> None:
        self.call, self._options = call, options
        self._exchange = call.exchange  # The call holds only a weak reference.
        self.communicator = call.communicator

    def run(self, tensors: Sequence[Tensor]) -> Sequence[Tensor]:
        """Run the forward exchange and return the received tensors."""
        self.label, results = request.run(self.call, tensors, self._options)
        return self._as_outputs(results)

    def start(self, tensors: Sequence[Tensor]) -> Sequence[Tensor]:
        """Start the forward exchange and return its receive buffers."""
        self._request = request.start(self.call, tensors, self._options)
        self.label = self._request.label
        return self._as_outputs(self._request.results)

    def wait(self) -> None:
        """Wait until the receive buffers are filled."""
        self._request.wait()

    def start_backward(self, token: Tensor, grad_outputs: Sequence[Tensor | None]) -> None:
        """Start sending the gradients of the received tensors back to their source ranks."""
        call = self.call.gradient
        options = Options(self.label, timeout=self._options.timeout)
        gradients = drop_integers(self.call.expected, grad_outputs)
        check_not_vectorized(self.communicator, call.plan, gradients)
        if torch.is_grad_enabled():  # The backward pass uses create_graph=True.
            received = _run_recorded(call, options, gradients, gradient_of=token)
            self._wait_for_gradients = lambda: received
        else:
            self._wait_for_gradients = request.start(call, gradients, options).wait

    def finish_backward(self, ctx: Any) -> list[Tensor | None]:
        """Wait for the gradients of the sent tensors and return them."""
        wait = self._wait_for_gradients
        del self._wait_for_gradients  # The graph must not keep the gradients alive.
        gradients = wait()
        if any(grad is None for grad in gradients):
            propagate_absence(ctx)
        return none_for_integers(self.call.sent, gradients)

    def _as_outputs(self, results: Sequence[Tensor]) -> Sequence[Tensor]:
        # Aliasing keeps autograd from attaching a grad_fn to the user's out= buffers.
        return results if self._options.out is None else [x.detach() for x in results]


class _Communicate(torch.autograd.Function):
    """A synchronous exchange."""

    @staticmethod
    def forward(ctx: Any, link: Link, _: Tensor, state: _ExchangeState, *tensors: Tensor) -> Any:
        ctx.state = state
        return link.finish_forward(ctx, state.run(tensors))

    @staticmethod
    def backward(ctx: Any, _: Tensor | None, *grad_outputs: Tensor | None) -> tuple[Any, ...]:
        token, _ = ctx.link.begin_backward_with_token(ctx)
        ctx.state.start_backward(token, grad_outputs)
        # In a double backward, an input may be None, for which autograd accepts no gradient.
        gradients = zip(ctx.state.finish_backward(ctx), ctx.needs_input_grad[3:], strict=True)
        return None, None, None, *[grad if needed else None for grad, needed in gradients]

    @staticmethod
    def jvp(ctx: Any, *tangents: Tensor | None) -> tuple[Tensor | None, ...]:
        return torch.zeros(0, device="cpu"), *send_tangents(
            ctx.state.call, tangents[3:], lambda call, x: _run_recorded(call, Options(), x)
        )


class _Start(torch.autograd.Function):
    """Starts an asynchronous exchange. Its backward waits for the gradients."""

    @staticmethod
    def forward(ctx: Any, state: _ExchangeState, *tensors: Tensor) -> tuple[Tensor, ...]:
        ctx.state = state
        buffers = state.start(tensors)
        configure_outputs(ctx, buffers)
        # The empty tensor connects this node to _Wait even on a rank that receives nothing.
        return torch.empty(0, device=(*tensors, *buffers)[0].device), *buffers

    @staticmethod
    def backward(ctx: Any, *_: Tensor | None) -> tuple[Any, ...]:
        return None, *ctx.state.finish_backward(ctx)


class _Wait(torch.autograd.Function):
    """Waits for an asynchronous exchange. Its backward starts sending the gradients."""

    @staticmethod
    def forward(
        ctx: Any, link: Link, _: Tensor, state: _ExchangeState, started: Tensor, *buffers: Tensor
    ) -> Any:
        ctx.state, ctx.start_node = state, started.grad_fn
        state.wait()
        ctx.mark_dirty(*buffers)
        return link.finish_forward(ctx, buffers, label=state.label)

    @staticmethod
    def backward(ctx: Any, _: Tensor | None, *grad_outputs: Tensor | None) -> tuple[Any, ...]:
        token, _ = ctx.link.begin_backward_with_token(ctx)
        ctx.state.start_backward(token, grad_outputs)
        if not will_run_backward(ctx.start_node):
            ctx.state.finish_backward(ctx)
        return (None,) * len(ctx.needs_input_grad)
