"""Custom operators that represent exchanges in ``torch.compile`` graphs.

Besides the data, the ``communicate`` operator takes the token (see ``engine/order.py``) and the
number of the previous exchange. These data dependencies keep the compiler from reordering
exchanges. In the backward pass, it takes the number and the sequence numbers of its forward.

Eager mode does not use the operators, because they are slower and do not support forward-mode AD.
"""

from __future__ import annotations

import json
from functools import lru_cache
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor
from torch.fx.node import has_side_effect

from ..engine import request
from ..engine.call import differentiable_indices, phase_of_gradient, prepare_call
from ..engine.description import Description, Label
from ..engine.envelope import ANY_FORWARD
from ..engine.messages import Spec, spec_of
from ..engine.plan import Plan, Transfer
from ..errors import ArgumentError, ContextError
from ..utils.compiler import assume_constant_result, specialize
from ..utils.torch_internals import inside_backward
from .arguments import check_fill, common_device, drop_integers, none_for_integers, zeros_for_absent

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..engine.call import ExchangeLike
    from ..engine.communicator import Communicator

_MAX_COLLECTIVE_PEERS = 32  # A native collective sends 2 * log3(n) envelopes.

# Operators cannot take Python objects, so compiled graphs refer to an Exchange by its handle.
_handles = count()
_exchanges: WeakValueDictionary[str, ExchangeLike] = WeakValueDictionary()


def register(exchange: ExchangeLike) -> str:
    """Return the handle by which compiled code finds an Exchange.

    The handle is a string because Dynamo may treat an integer as dynamic.
    """
    handle = f"exchange {next(_handles)}"
    _exchanges[handle] = exchange
    return handle


def find(handle: str) -> ExchangeLike:
    """Return the Exchange with this handle."""
    return _exchanges[handle]


class _Constants(NamedTuple):
    """The compile-time arguments of an exchange, which the graph stores as a JSON string."""

    exchange: str
    plan: Plan
    outputs: Sequence[tuple[str, int]]  # The dtype name and ndim of each received tensor.
    device: str
    grad: bool
    phase: str
    fill: float


@assume_constant_result
def _serialize(*constants: object) -> str:
    """Encode the fields of :class:`_Constants` as JSON."""
    return json.dumps(constants, default=_encode_value)


def _encode_value(value: object) -> object:
    if isinstance(value, complex):
        return {"real": value.real, "imag": value.imag}
    return str(value).removeprefix("torch.")  # A dtype or a device.


@lru_cache(maxsize=4096)
def _deserialize(text: str) -> _Constants:
    exchange, plan, *others = json.loads(text, object_hook=lambda parts: complex(**parts))
    name, sends, receives, *plan_options = plan[:6]  # A graph does not keep Plan.inputs.
    sends, receives = (tuple(Transfer(*t) for t in side) for side in (sends, receives))
    return _Constants(exchange, Plan(name, sends, receives, *plan_options), *others)


@assume_constant_result
def _is_exporting() -> bool:
    # When traced, is_exporting() is also true under torch.compile in torch 2.9.
    return torch.compiler.is_exporting()


def _as_tuples(plan: Plan) -> tuple[object, ...]:
    # Dynamo loses the fields of a NamedTuple that it passes to a constant function.
    sends, receives = (
        tuple([tuple(map(specialize, t)) for t in side]) for side in (plan.sends, plan.receives)
    )
    return plan.name, sends, receives, plan.arguments, plan.collective, plan.native


def communicate(
    exchange: ExchangeLike,
    plan: Plan,
    tensors: Sequence[Tensor],
    expected: Sequence[Spec] | None,
    fill: float,
    device: torch.device | None,
) -> list[Tensor]:
    """Add an exchange to the graph that is being traced."""
    if _is_exporting():
        raise ArgumentError("torch.export cannot export exchanges; export the code without them")
    order = exchange._communicator.order
    grad = torch.is_grad_enabled()
    specs = [(x.shape, x.dtype) for x in tensors] if expected is None else expected
    outputs = tuple([(dtype, len(shape)) for shape, dtype in specs])
    # A rank that only sends has no outputs, but it receives gradients in the backward pass.
    dtypes = [x.dtype for x in tensors] + [dtype for dtype, _ in outputs]
    linked = grad and any(dtype.is_floating_point or dtype.is_complex for dtype in dtypes)
    if tensors or device is None:
        device = common_device(exchange._communicator, plan.operation, tensors)
    text = _serialize(
        exchange._handle, _as_tuples(plan), outputs, device, grad, "forward", specialize(fill)
    )
    sizes = [size for shape, _ in specs for size in shape]
    token = order.token if linked else None
    received: list[Tensor]
    token, number, _, *received = torch.ops.collectives.communicate(
        list(tensors), token, order.compiled_number, None, sizes, text
    )
    order.set_compiled_number(number)
    if linked:
        order.advance(token)
    return received


def join(communicator: Communicator, loss: Tensor) -> Tensor:
    """Add a join to the graph that is being traced."""
    if not torch.is_grad_enabled():
        return loss
    joined: Tensor = torch.ops.collectives.join(loss, communicator.order.join_in_graph())
    return joined


# ---- custom operator -----------------------------------------------------------------------------


def _run(
    tensors: Sequence[Tensor],
    token: Tensor | None,
    number: Tensor,
    sequence_numbers: Tensor | None,
    sizes: Sequence[int],
    text: str,
) -> list[Tensor]:
    constants = _deserialize(text)
    exchange = _exchanges.get(constants.exchange)
    if exchange is None:
        raise ContextError(
            f"{constants.plan.operation}: this compiled code belongs to an Exchange that no"
            " longer exists; call torch.compiler.reset() to recompile it"
        )
    call = prepare_call(
        exchange,
        constants.plan,
        tuple([(x.shape, x.dtype) for x in tensors]),
        _specs(constants, sizes),
        device=torch.device(constants.device),
        grad=constants.grad,
        phase=constants.phase,
    )
    if constants.fill != 0:
        check_fill(call.communicator, constants.plan.operation, call.expected, constants.fill)
    order = call.communicator.order
    forward = None
    if sequence_numbers is not None:
        forward = Label(int(number), Description(), "", dict(sequence_numbers.tolist()))
        order.record_backward(order.find_chain(forward.number))
    options = request.Options(forward, constants.fill)
    label, received = request.run(call, tensors, options)
    received = zeros_for_absent(call.device, call.expected, received)
    if forward is None and token is not None and not inside_backward():
        order.open_chain().add(label)
        order.compiled_exchanges.add(exchange)
    rows = list(label.sequence_numbers.items())
    if inside_backward():
        # A checkpoint hands these to the backward, whereas an eager peer keeps the original ones.
        rows = [(peer, ANY_FORWARD) for peer, _ in rows]
    rows += [(-1, 0)] * (_max_peers(call.plan) - len(rows))
    with torch.inference_mode(mode=False):  # A later graph may use these outside inference mode.
        numbers = [torch.tensor(values, device="cpu") for values in ([label.number], rows)]
        return [torch.empty(0, device="cpu"), *numbers, *received]


def _fake(
    tensors: Sequence[Tensor],
    token: Tensor | None,
    number: Tensor,
    sequence_numbers: Tensor | None,
    sizes: Sequence[int],
    text: str,
) -> list[Tensor]:
    constants = _deserialize(text)
    device = torch.device(constants.device)
    received = [
        torch.empty(shape, dtype=dtype, device=device) for shape, dtype in _specs(constants, sizes)
    ]
    new_number = torch.empty(1, dtype=torch.int64, device="cpu")
    table = torch.empty(_max_peers(constants.plan), 2, dtype=torch.int64, device="cpu")
    return [torch.empty(0, device="cpu"), new_number, table, *received]


def _max_peers(plan: Plan) -> int:
    """Return the number of rows in the table of (peer, sequence number) pairs of an exchange."""
    return _MAX_COLLECTIVE_PEERS if plan.native else len(plan.sends) + len(plan.receives) + 1


def _specs(constants: _Constants, sizes: Sequence[int]) -> tuple[Spec, ...]:
    remaining = iter(sizes)
    return tuple(
        [
            Spec(tuple([next(remaining) for _ in range(dims)]), getattr(torch, dtype))
            for dtype, dims in constants.outputs
        ]
    )


def _setup_context(ctx: Any, inputs: tuple[Any, ...], output: Sequence[Tensor]) -> None:
    tensors, token, _, _, ctx.sizes, ctx.text = inputs
    ctx.linked = token is not None
    ctx.sent = [spec_of(x) for x in tensors]
    ctx.save_for_backward(output[1], output[2])


def _backward(ctx: Any, gradients: Sequence[Tensor | None]) -> tuple[Any, ...]:
    constants = _deserialize(ctx.text)
    specs = _specs(constants, ctx.sizes)
    sends = differentiable_indices(ctx.sent)
    receives = differentiable_indices(specs)
    plan = constants.plan.select(sends, receives).reverse()
    leaving = [specs[j] for j in receives]
    arriving = [ctx.sent[i] for i in sends]
    device = torch.device(constants.device)
    filled = zeros_for_absent(device, leaving, drop_integers(specs, gradients[3:]))
    outputs = [(dtype, len(shape)) for shape, dtype in arriving]
    phase = phase_of_gradient(constants.phase)
    text = _serialize(constants.exchange, plan, outputs, device, constants.grad, phase, 0)
    sizes = [size for shape, _ in arriving for size in shape]
    token, _, _, *received = torch.ops.collectives.communicate(
        filled, gradients[0], *ctx.saved_tensors, sizes, text
    )
    results = none_for_integers(ctx.sent, received)
    # PyTorch treats an empty list as a list of tensors, and expects a list as its gradient.
    grad_sizes: list[None] | None = None if ctx.sizes else []
    return results, token if ctx.linked else None, None, None, grad_sizes, None


_communicate = torch.library.custom_op(
    "collectives::communicate",
    _run,
    mutates_args=(),
    schema=(
        "(Tensor[] tensors, Tensor? token, Tensor number, Tensor? sequence_numbers, SymInt[] sizes,"
        " str text) -> Tensor[]"
    ),
    # Replaying a CUDA graph would skip the host-side work of an exchange.
    tags=(torch.Tag.cudagraph_unsafe,),
)
_communicate.register_fake(_fake)
_communicate.register_autograd(_backward, setup_context=_setup_context)
# Peers wait for an exchange even if its results are unused, so it must survive dead-code
# elimination. This is registered at import, before Inductor can cache a graph without it.
has_side_effect(torch.ops.collectives.communicate.default)


# ---- join ----------------------------------------------------------------------------------------
# The backward of an unused exchange sends zeros, which do not depend on the gradient of the loss,
# so the partitioner could move it into the forward graph. To prevent that, the backward pass
# derives its first token from the gradient of the loss.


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
