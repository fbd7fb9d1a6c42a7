"""The one way from any operation to the wire: a plan, differentiably.

The gradient of an exchange is the same exchange along the reversed plan, so every gradient goes
back to the rank that sent the tensor.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from ..engine.messages import differentiable
from ..engine.prepared import Options
from ..errors import ExchangeError
from ..utils.torch_internals import forward_ad_active, transforms_active
from . import compile as compiled
from . import transforms
from .arguments import fill_missing, make_call, none_for_integers, send_tangents

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ..engine.flight_recorder import Entry
    from ..engine.messages import Spec
    from ..engine.order import Section
    from ..engine.plan import Plan
    from ..engine.prepared import ExchangeLike, PreparedCall


def communicate(
    exchange: ExchangeLike,
    plan: Plan,
    tensors: Sequence[Tensor],
    expected: Sequence[Spec] | None = None,
    *,
    fill: float = 0,
    out: Sequence[Tensor] | None = None,
    timeout: float | None = None,
) -> Sequence[Tensor]:
    """Send one tensor for each send of the plan; return one for each receive.

    Gradient: the reversed plan.

    Args:
        exchange: The Exchange.
        plan: Who sends what to whom.
        tensors: On the device of the Exchange, of any strides.
        expected: Shape and data type of each tensor that arrives; None: those of ``tensors``.
        fill: Value of results that nobody sends.
        out: Buffers to receive into.
        timeout: Seconds, instead of the Exchange's.

    Raises:
        ExchangeError: It was started and did not succeed.
    """
    if torch.compiler.is_compiling():  # also true in torch.export, which is refused there
        return compiled.communicate(exchange, plan, tensors, expected, fill, timeout)
    communicator = exchange.communicator
    call, options, tensors = make_call(
        communicator, exchange, plan, tensors, expected, fill, out, timeout
    )
    if transforms_active():
        return transforms.communicate(call, options, tensors)
    if not _needs_autograd(call):
        return communicator.run(call, tensors, options)[1]
    return _differentiable(call, options, tensors)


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
    """Post what :func:`communicate` sends; the function returned waits for what arrives.

    Two autograd nodes, so that backward overlaps too: the backward of the second posts the
    gradients, that of the first waits for them. What was computed in between forward is computed
    in between backward.
    """
    communicator = exchange.communicator
    call, options, tensors = make_call(
        communicator, exchange, plan, tensors, expected, fill, out, timeout
    )
    if transforms_active() or forward_ad_active():
        arrived = communicate(
            exchange, plan, tensors, expected, fill=fill, out=out, timeout=timeout
        )
        return lambda: arrived
    if not _needs_autograd(call):
        return communicator.start(call, tensors, options).wait
    link = _Link(call, options)
    places = _apply(_Start, link, *tensors)

    def finish() -> Sequence[Tensor]:
        # Take the token here and not at the start: a backward may run in between.
        order = link.communicator.order  # the exchange may have been closed
        token, link.section = order.take_token()
        token, *results = _apply(_Wait, link, token, *places)
        order.store_token(link.section, token)
        return results

    return finish


def _needs_autograd(call: PreparedCall) -> bool:
    return call.differentiable and (call.grad or forward_ad_active())


class _Link:
    """What the autograd nodes of one exchange share."""

    def __init__(self, call: PreparedCall, options: Options) -> None:
        self.call, self.options = call, options
        self.exchange = call.exchange  # kept alive until backward has run
        self.communicator = self.exchange.communicator
        self.entry: Entry | None = None
        self.wait: Callable[[], Sequence[Tensor]] | None = None  # set by start_ operations
        self.section: Section | None = None
        self.needed = False  # whether an input needs a gradient
        self.gradients: Callable[[], Sequence[Tensor]] | None = None  # those under way

    @property
    def number(self) -> int:
        """Of the exchange in its group."""
        assert self.entry is not None
        return self.entry.number

    def note(self, tensors: Sequence[Tensor]) -> None:
        """Add the exchange to the section whose backward it is part of."""
        self.needed = any(map(needs_gradient, tensors))
        if self.section is not None and self.entry is not None:
            self.section.add(self.entry, needed=self.needed)

    def send_gradients(self, gradients: Sequence[Tensor | None]) -> Callable[[], Sequence[Tensor]]:
        """Post the gradients of what arrived; return what waits for those of the inputs."""
        back, options = self.call.gradient, Options(self.number, timeout=self.options.timeout)
        filled = fill_missing(self.exchange, self.call.plan, self.call.expected, gradients)
        if torch.is_grad_enabled():  # create_graph: the gradient is differentiated in its turn
            arrived = _differentiable(back, options, filled)
            return lambda: arrived
        return self.communicator.start(back, filled, options).wait


def _differentiable(
    call: PreparedCall, options: Options, tensors: Sequence[Tensor]
) -> Sequence[Tensor]:
    link = _Link(call, options)
    order = link.communicator.order
    token, link.section = order.take_token()
    token, *results = _apply(_Communicate, link, token, *tensors)
    order.store_token(link.section, token)
    return results


def needs_gradient(x: Tensor) -> bool:
    """Return whether a gradient has somewhere to go from here.

    The result of an exchange always requires a gradient, because of the token. So this looks
    through it, at the inputs of that exchange.
    """
    if not x.requires_grad or x.grad_fn is None:
        return x.requires_grad
    left, seen = [x.grad_fn], {x.grad_fn}
    while left and len(seen) < 1000:
        node = left.pop()
        link = getattr(node, "link", None)
        if type(node).__name__ == "AccumulateGrad" or (link is not None and link.needed):
            return True
        if link is None:
            new = {n for n, _ in node.next_functions if n is not None} - seen
            seen |= new
            left += new
    return bool(left)


def _apply(function: type[torch.autograd.Function], *arguments: object) -> tuple[Tensor, ...]:
    # What Function.apply does before this looks for transforms, and takes as long as the rest.
    parent: Any = super(torch.autograd.Function, function)
    outputs: tuple[Tensor, ...] = parent.apply(*arguments)
    return outputs


class _Communicate(torch.autograd.Function):
    """Takes the token and the tensors; returns the next token and what arrived."""

    @staticmethod
    def forward(ctx: Any, link: _Link, token: Tensor, *tensors: Tensor) -> tuple[Tensor, ...]:
        link.entry, results = link.communicator.run(link.call, tensors, link.options)
        link.note(tensors)
        return _outputs(ctx, link, token, _aliases(link.options, results))

    @staticmethod
    def backward(ctx: Any, _: Tensor | None, *gradients: Tensor | None) -> tuple[Any, ...]:
        link = _begin_backward(ctx)
        return None, None, *none_for_integers(link.call.sent, link.send_gradients(gradients)())

    @staticmethod
    def jvp(ctx: Any, *tangents: Tensor | None) -> tuple[Tensor | None, ...]:
        return torch.zeros(0, device="cpu"), *send_tangents(
            ctx.link.call, tangents[2:], lambda call, x: _differentiable(call, Options(), x)
        )


class _Start(torch.autograd.Function):
    """Posts the messages; returns the tensors that will be received into."""

    @staticmethod
    def forward(ctx: Any, link: _Link, *tensors: Tensor) -> tuple[Tensor, ...]:
        request = link.communicator.start(link.call, tensors, link.options)
        ctx.link, link.entry, link.wait = link, request.entry, request.wait
        return _mark(ctx, _aliases(link.options, request.results))

    @staticmethod
    def backward(ctx: Any, *_: Tensor | None) -> tuple[Any, ...]:
        wait, ctx.link.gradients = ctx.link.gradients, None
        return None, *none_for_integers(ctx.link.call.sent, wait())


class _Wait(torch.autograd.Function):
    """Waits for what ``_Start`` has posted."""

    @staticmethod
    def forward(ctx: Any, link: _Link, token: Tensor, *places: Tensor) -> tuple[Tensor, ...]:
        assert link.wait is not None
        link.wait()
        link.note(places)
        ctx.mark_dirty(*places)
        return _outputs(ctx, link, token, places)

    @staticmethod
    def backward(ctx: Any, _: Tensor | None, *gradients: Tensor | None) -> tuple[Any, ...]:
        link = _begin_backward(ctx)
        wait = link.send_gradients(gradients)
        if any(ctx.needs_input_grad[2:]):
            link.gradients = wait  # for the backward of _Start, which comes next
        else:
            wait()
        return (None,) * (len(gradients) + 2)


def _outputs(ctx: Any, link: _Link, token: Tensor, results: Sequence[Tensor]) -> tuple[Tensor, ...]:
    ctx.link = link
    # A checkpoint computes its block again only if backward needs a tensor that was saved in it.
    # So save one: then every rank does so, also where the loss ignores the result.
    ctx.save_for_backward(token)
    return token.detach(), *_mark(ctx, results)


def _aliases(options: Options, results: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return what a node may return: never a buffer of the user itself."""
    return results if options.out is None else [x.detach() for x in results]


def _mark(ctx: Any, results: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Tell autograd which results carry no gradient."""
    ctx.set_materialize_grads(False)
    constant = [x for x in results if not differentiable(x.dtype)]
    ctx.mark_non_differentiable(*constant)
    return tuple(results)


def _begin_backward(ctx: Any) -> _Link:
    link: _Link = ctx.link
    try:
        ctx.saved_tensors  # noqa: B018 - may compute a checkpoint's block again
    except RuntimeError as error:
        if "second time" not in str(error):
            raise
        raise ExchangeError(
            f"the backward of {link.entry} has run before and its graph is gone"
            f" {link.communicator.here}: losses that are backpropagated one by one must not share"
            " exchanges, so join each where it is computed, loss = exchange.join(loss); or keep the"
            " graph with retain_graph=True"
        ) from error
    link.communicator.order.note_backward(link.section, link.number)
    return link
