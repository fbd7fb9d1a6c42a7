"""The same exchange as one operator, for graphs of ``torch.compile``.

A compiler sees a plain function from tensors to tensors. Next to the data it takes the token (see
``engine/order.py``) and the ticket, which holds the number of the exchange before: so the order of
the exchanges follows from their arguments, and a backward knows the number of its forward.

Eager mode does not use it: it costs ten times as much there, and has no forward mode.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor
from torch.fx.node import has_side_effect

from ..engine.messages import Spec
from ..engine.plan import Plan, Transfer
from ..engine.prepared import Options, only_differentiable, phase_of_gradient, prepare_call
from ..errors import ArgumentError, ContextError
from ..utils.compiler import assume_constant_result
from ..utils.settings import check_timeout
from .arguments import check_fill, fill_missing, none_for_integers

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..engine.communicator import Communicator
    from ..engine.prepared import ExchangeLike

_Plain = tuple["int | None", int, int, str]
_is_exporting = getattr(torch.compiler, "is_exporting", lambda: False)  # torch >= 2.7
_numbers = count()
_exchanges: WeakValueDictionary[str, ExchangeLike] = WeakValueDictionary()


def register(exchange: ExchangeLike) -> str:
    """Return the handle by which compiled code finds an Exchange.

    It is text, since Dynamo may take a number for one that changes.
    """
    handle = f"exchange {next(_numbers)}"
    _exchanges[handle] = exchange
    return handle


def find(handle: str) -> ExchangeLike:
    """Return the Exchange with this handle."""
    return _exchanges[handle]


class _Constants(NamedTuple):
    """What is known of an exchange when the code is compiled; it stands in the graph as text."""

    exchange: str
    plan: Plan
    kinds: tuple[tuple[str, int], ...]  # dtype and number of dimensions of what arrives
    grad: bool
    phase: str
    fill: float
    timeout: float | None


@assume_constant_result
def _write(
    exchange: str,
    plan: tuple[str, tuple[_Plain, ...], tuple[_Plain, ...]],
    kinds: tuple[tuple[torch.dtype, int], ...],
    grad: bool,  # noqa: FBT001 - Dynamo's constants have no names
    fill: float,
    timeout: float | None,
) -> str:
    operation, sends, receives = plan
    whole = Plan(
        operation, tuple(Transfer(*t) for t in sends), tuple(Transfer(*t) for t in receives)
    )
    named = tuple((str(dtype).removeprefix("torch."), dims) for dtype, dims in kinds)
    return repr(_Constants(exchange, whole, named, grad, "forward", fill, timeout))


def _plain(transfers: Sequence[Transfer]) -> tuple[_Plain, ...]:
    # Dynamo loses the fields of a NamedTuple that it hands to a function.
    return tuple([(t.peer, t.channel, t.leaf, t.tree) for t in transfers])


@lru_cache(maxsize=4096)
def _read(text: str) -> _Constants:
    names: dict[str, object] = {"_Constants": _Constants, "Plan": Plan, "Transfer": Transfer}
    names |= {"inf": float("inf"), "nan": float("nan")}  # of fill
    found: _Constants = eval(text, names)  # written by _write
    return found


def communicate(
    exchange: ExchangeLike,
    plan: Plan,
    tensors: Sequence[Tensor],
    expected: Sequence[Spec] | None,
    fill: float,
    timeout: float | None,
) -> list[Tensor]:
    """Do what ``communicate`` does in eager mode, inside a graph."""
    if _is_exporting():
        raise ArgumentError("torch.export cannot export exchanges; export the code without them")
    order, grad = exchange.communicator.order, torch.is_grad_enabled()
    specs = [(x.shape, x.dtype) for x in tensors] if expected is None else expected
    kinds = tuple([(dtype, len(shape)) for shape, dtype in specs])
    linked = grad and any(d.is_floating_point or d.is_complex for d, _ in kinds)
    plain = (plan.operation, _plain(plan.sends), _plain(plan.receives))
    text = _write(exchange.handle, plain, kinds, grad, fill, timeout)
    sizes = [size for shape, _ in specs for size in shape]
    token = order.token if linked else None
    received: list[Tensor]
    token, order.ticket, *received = torch.ops.collectives.communicate(
        list(tensors), token, order.ticket, sizes, text
    )
    if linked:
        order.token, order.joined = token, False
    return received


def join(communicator: Communicator, loss: Tensor) -> Tensor:
    """Do what ``join`` does in eager mode, inside a graph."""
    if not torch.is_grad_enabled():
        return loss
    order = communicator.order
    token, order.token, order.joined = order.token, order.first, True
    joined: Tensor = torch.ops.collectives.join(loss, token)
    return joined


# ---- the operator --------------------------------------------------------------------------------


def _run(
    tensors: Sequence[Tensor],
    token: Tensor | None,
    ticket: Tensor,
    sizes: Sequence[int],
    text: str,
) -> list[Tensor]:
    constants = _read(text)
    exchange = _exchanges.get(constants.exchange)
    if exchange is None:
        raise ContextError(
            f"{constants.plan.operation}: this compiled code belongs to an Exchange that does not"
            " exist any more; compile it again: torch.compiler.reset()"
        )
    backward = constants.phase != "forward"
    number = int(ticket) if backward else 0
    call = prepare_call(
        exchange, constants.plan, tuple([(x.shape, x.dtype) for x in tensors]),
        _specs(constants, sizes), grad=constants.grad, phase=constants.phase,
    )  # fmt: skip
    if constants.fill != 0:
        check_fill(exchange.communicator, constants.plan, call.expected, constants.fill)
    timeout = 0 if constants.timeout is None else check_timeout(constants.timeout)
    options = Options(number, constants.fill, timeout=timeout)
    order = exchange.communicator.order
    if backward:
        order.note_backward(order.find(number), number)
    entry, received = exchange.communicator.run(call, tensors, options)
    if not backward and token is not None:
        _, section = order.take_token()
        if section is not None:
            section.add(entry, needed=False)
    with torch.inference_mode(mode=False):  # tokens go from region to region, in all modes
        new_ticket = torch.tensor([entry.number], device="cpu")
        return [torch.empty(0, device="cpu"), new_ticket, *received]


def _fake(
    tensors: Sequence[Tensor],
    token: Tensor | None,
    ticket: Tensor,
    sizes: Sequence[int],
    text: str,
) -> list[Tensor]:
    constants = _read(text)
    device = _exchanges[constants.exchange].communicator.device
    received = [
        torch.empty(shape, dtype=dtype, device=device) for shape, dtype in _specs(constants, sizes)
    ]
    new_ticket = torch.empty(1, dtype=torch.int64, device="cpu")
    return [torch.empty(0, device="cpu"), new_ticket, *received]


def _specs(constants: _Constants, sizes: Sequence[int]) -> tuple[Spec, ...]:
    remaining = iter(sizes)
    return tuple(
        [
            Spec(tuple([next(remaining) for _ in range(dims)]), getattr(torch, dtype))
            for dtype, dims in constants.kinds
        ]
    )


def _save(ctx: Any, inputs: tuple[Any, ...], output: Sequence[Tensor]) -> None:
    tensors, token, _, ctx.sizes, ctx.text = inputs
    ctx.linked = token is not None
    ctx.sent = [Spec(tuple(x.shape), x.dtype) for x in tensors]
    ctx.save_for_backward(output[1])


def _backward(ctx: Any, gradients: Sequence[Tensor | None]) -> tuple[Any, ...]:
    constants = _read(ctx.text)
    plan, specs = constants.plan, _specs(constants, ctx.sizes)
    filled = fill_missing(_exchanges[constants.exchange], plan, specs, gradients[2:])
    linear, _, arriving = only_differentiable(plan.reverse(), specs, ctx.sent)
    back = constants._replace(
        plan=linear,
        kinds=tuple([(str(dtype)[6:], len(shape)) for shape, dtype in arriving]),
        phase=phase_of_gradient(constants.phase),
        fill=0,
    )
    sizes = [size for shape, _ in arriving for size in shape]
    token, _, *received = torch.ops.collectives.communicate(
        filled, gradients[0], ctx.saved_tensors[0], sizes, repr(back)
    )
    results = none_for_integers(ctx.sent, received)
    # torch takes an empty list for one of tensors, and asks for as many gradients.
    none: list[None] | None = None if ctx.sizes else []
    return results, token if ctx.linked else None, None, none, None


_communicate = torch.library.custom_op(
    "collectives::communicate",
    _run,
    mutates_args=(),
    schema="(Tensor[] tensors, Tensor? token, Tensor ticket, SymInt[] sizes, str text) -> Tensor[]",
)
_communicate.register_fake(_fake)
_communicate.register_autograd(_backward, setup_context=_save)
# Neighbors wait for it whether or not its results are used. At import: a graph that was compiled
# before this would be found in inductor's cache without it.
has_side_effect(torch.ops.collectives.communicate.default)


# ---- join ----------------------------------------------------------------------------------------
# A backward exchange whose result nobody used sends zeros, which do not depend on the gradient. If
# its token did not either, compilers could run it in the forward graph. So backward begins with an
# operator that takes the gradient of the loss and gives the first token.


def _join(loss: Tensor, token: Tensor) -> Tensor:
    return loss.clone(memory_format=torch.contiguous_format)


def _first_token(gradient: Tensor) -> Tensor:
    return torch.empty(0, device="cpu")


_join_op = torch.library.custom_op(
    "collectives::join", _join, mutates_args=(), schema="(Tensor loss, Tensor token) -> Tensor"
)
_join_op.register_fake(_join)
_join_op.register_autograd(
    lambda _, gradient: (gradient, torch.ops.collectives.first_token(gradient))
)
_first_token_op = torch.library.custom_op(
    "collectives::first_token", _first_token, mutates_args=(), schema="(Tensor gradient) -> Tensor"
)
_first_token_op.register_fake(_first_token)
_first_token_op.register_autograd(lambda _, gradient: None)
