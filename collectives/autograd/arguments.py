"""One exchange as autograd sees it: a linear map between the tensors of all ranks."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch._C import _functorch

from ..engine.messages import Spec, differentiable
from ..engine.prepared import Options, prepare_call
from ..errors import ArgumentError
from ..utils.settings import check_timeout

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ..engine.communicator import Communicator
    from ..engine.plan import Plan
    from ..engine.prepared import ExchangeLike, PreparedCall


def make_call(
    communicator: Communicator,
    exchange: ExchangeLike,
    plan: Plan,
    tensors: Sequence[Tensor],
    expected: Sequence[Spec] | None,
    fill: float,
    out: Sequence[Tensor] | None,
    timeout: float | None,
) -> tuple[PreparedCall, Options, list[Tensor]]:
    """Return a forward exchange, how it runs, and its tensors as they can be sent.

    Raises:
        ArgumentError: A tensor, ``fill`` or ``out`` that cannot be exchanged.
    """
    if timeout is not None:
        check_timeout(timeout)
    tensors = [checked(communicator, plan.operation, x) for x in tensors]
    shapes = tuple([(x.shape, x.dtype) for x in tensors])
    call = prepare_call(exchange, plan, shapes, expected, grad=torch.is_grad_enabled())
    if type(fill) is not int or fill != 0:
        check_fill(communicator, plan, call.expected, fill)
    if out is not None:
        _check_out(communicator, plan, call.expected, out, tensors)
    return call, Options(0, fill, out, timeout or 0), tensors


def fill_missing(
    exchange: ExchangeLike, plan: Plan, specs: Sequence[Spec], values: Sequence[Tensor | None]
) -> list[Tensor]:
    """Return the gradients or tangents of differentiable tensors, zeros where there are none."""
    communicator = exchange.communicator
    filled = []
    for spec, value in zip(specs, values, strict=True):
        if not differentiable(spec.dtype):
            continue
        if value is None:
            filled.append(torch.zeros(spec.shape, dtype=spec.dtype, device=communicator.device))
            continue
        if _functorch.is_legacy_batchedtensor(value):
            raise ArgumentError(
                f"{plan.operation}: cannot run under vmap {communicator.here}; leave"
                " vectorize=True and is_grads_batched=True out"
            )
        filled.append(value)
    return filled


def none_for_integers(specs: Sequence[Spec], arrived: Sequence[Tensor]) -> list[Tensor | None]:
    """Return one gradient or tangent for each tensor: None for integers."""
    remaining = iter(arrived)
    return [next(remaining) if differentiable(spec.dtype) else None for spec in specs]


def send_tangents(
    call: PreparedCall,
    tangents: Sequence[Tensor | None],
    run: Callable[[PreparedCall, Sequence[Tensor]], Sequence[Tensor]],
) -> list[Tensor | None]:
    """Send the tangents of the inputs along the same plan; return those of the outputs."""
    filled = fill_missing(call.exchange, call.plan, call.sent, tangents)
    return none_for_integers(call.expected, run(call.tangent, filled))


_PLAIN_CLASSES = frozenset({Tensor, torch.nn.Parameter})
_ORDINARY = frozenset({torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.int64})
_QUANTIZED = (torch.qint8, torch.quint8, torch.qint32, torch.quint4x2, torch.quint2x4)


def checked(communicator: Communicator, operation: str, x: Tensor) -> Tensor:
    """Return a tensor that can be sent as it is.

    Raises:
        ArgumentError: It has no memory of its own on the device of the exchange.
    """
    device, plain = communicator.device, type(x) in _PLAIN_CLASSES
    if (
        plain
        and x.device == device
        and x.layout is torch.strided
        and x.dtype in _ORDINARY
        and not x.is_nested
        and not _functorch.is_functorch_wrapped_tensor(x)
    ):
        return x
    here, problem = communicator.here, ""
    if not plain and hasattr(x, "fake_mode"):
        problem = "a fake tensor has no data to send; exchange outside of FakeTensorMode"
    elif not plain and hasattr(x, "to_local"):
        problem = "a DTensor is a view of many ranks' data; exchange x.to_local()"
    elif x.is_nested:
        problem = "a nested tensor has no single shape; exchange x.values() and x.offsets()"
    elif x.layout is not torch.strided:
        problem = f"expected a dense tensor, got layout {x.layout}; exchange its indices and values"
    elif x.is_meta:
        problem = "a meta tensor has no data to send; give shapes through like="
    elif x.device != device:
        problem = f"expected a tensor on {device}, got one on {x.device}; move it: x.to('{device}')"
    elif x.dtype in _QUANTIZED:
        problem = "a quantized tensor loses its scale; exchange x.int_repr() and the scale"
    if problem:
        raise ArgumentError(f"{operation}: {problem} {here}")
    # A subclass travels as what it wraps. What was carried out of a torch.func transform that has
    # ended still has its wrapper, which has no memory.
    return _functorch.unwrap_if_dead(x.as_subclass(Tensor))


def check_fill(communicator: Communicator, plan: Plan, specs: Sequence[Spec], fill: object) -> None:
    """Raise an ArgumentError if a tensor that arrives cannot hold ``fill``."""
    if not isinstance(fill, bool | int | float | complex):
        raise ArgumentError(
            f"{plan.operation}: fill must be a number, got {type(fill).__name__}"
            f" {communicator.here}; fill with a tensor afterwards, where there is no source"
        )
    for dtype in {spec.dtype for spec in specs}:
        if not _can_hold(dtype, fill):
            raise ArgumentError(
                f"{plan.operation}: fill={fill!r} does not go into a tensor of {dtype}"
                f" {communicator.here}; choose another fill, or send each data type in its own call"
            )


@lru_cache
def _can_hold(dtype: torch.dtype, number: complex) -> bool:
    if number == 0:
        return True
    try:
        held = torch.full((), number, dtype=dtype, device="cpu").item()
    except (RuntimeError, TypeError, OverflowError):
        return False
    return differentiable(dtype) or held == number


def _check_out(
    communicator: Communicator,
    plan: Plan,
    specs: Sequence[Spec],
    out: Sequence[Tensor],
    tensors: Sequence[Tensor],
) -> None:
    """Refuse buffers of another kind than what arrives, or that share memory."""
    used = {x.untyped_storage().data_ptr() for x in tensors} | communicator.receiving
    for buffer, spec in zip(out, specs, strict=True):
        memory = buffer.untyped_storage().data_ptr()
        problem = ""
        if (buffer.shape, buffer.dtype) != spec:
            problem = f"must hold a {spec}, got {Spec(tuple(buffer.shape), buffer.dtype)}"
        elif buffer.device != communicator.device or buffer.requires_grad:
            problem = (
                f"must be a plain buffer on {communicator.device} that needs no gradient, got one"
                f" on {buffer.device} with requires_grad={buffer.requires_grad}"
            )
        elif any(stride == 0 and n > 1 for stride, n in zip(buffer.stride(), buffer.shape)):  # noqa: B905
            problem = "is expanded: many elements are one memory; use .clone()"
        elif buffer.is_conj() or buffer.is_neg():
            problem = "is a view that conjugates or negates what it reads; use .clone()"
        elif memory in used and buffer.numel():
            problem = (
                "shares memory with a tensor that is sent, with another buffer, or with one of an"
                " exchange that has not been waited for; give each a memory of its own"
            )
        if problem:
            raise ArgumentError(f"{plan.operation}: out= {problem} {communicator.here}")
        used.add(memory)
