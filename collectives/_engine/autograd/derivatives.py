"""Prepares gradients and tangents for sending, and maps received ones back to their tensors."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence

import torch
from torch import Tensor

from ..._protocol.messages import differentiable
from ..._protocol.plan import Spec
from ..._utils.reporting import rank_error
from ..._utils.torch_internals import transforms_active
from ..call import Call
from ..validation import have_storage


def to_dense(gradient: Tensor | None) -> Tensor | None:
    """Make a sparse gradient dense, and return any other gradient unchanged."""
    if gradient is None or gradient.layout is torch.strided:
        return gradient
    return gradient.to_dense()


def drop_integers(specs: Sequence[Spec], values: Sequence[Tensor | None]) -> list[Tensor | None]:
    """Keep only the gradients or tangents that belong to floating-point and complex tensors.

    Sparse gradients are converted to dense, because the receiver only knows their shape and dtype.
    """
    pairs = zip(specs, values, strict=True)
    return [to_dense(x) for spec, x in pairs if differentiable(spec.dtype)]


def none_for_integers(
    specs: Sequence[Spec], values: Sequence[Tensor | None]
) -> list[Tensor | None]:
    """Invert :func:`drop_integers` by inserting ``None`` for each non-differentiable tensor."""
    remaining = iter(values)
    return [next(remaining) if differentiable(spec.dtype) else None for spec in specs]


def zeros_for_none_grads(
    device: torch.device, specs: Sequence[Spec], values: Sequence[Tensor | None]
) -> list[Tensor]:
    """Replace each ``None`` gradient or tangent with zeros."""
    return [
        torch.zeros(spec.shape, dtype=spec.dtype, device=device) if x is None else x
        for spec, x in zip(specs, values, strict=True)
    ]


def none_at(indices: Container[int], values: Sequence[Tensor | None]) -> list[Tensor | None]:
    """Replace the values at these indices with ``None``."""
    return [None if i in indices else x for i, x in enumerate(values)]


def check_not_vectorized(call: Call, values: Sequence[Tensor | None]) -> None:
    """Raise an error for dense gradients or tangents that ``torch.autograd`` has batched.

    It batches them for ``vectorize=True`` and ``is_grads_batched=True``. Unlike ``torch.func``, it
    doesn't support custom vmap rules.
    """
    if not have_storage([x for x in values if x is not None]) and not transforms_active():
        raise rank_error(
            call.communicator,
            call.plan.operation,
            "vectorize=True and is_grads_batched=True are not supported",
            "Omit the option, or use torch.func.jacrev.",
        )


def send_tangents(
    call: Call,
    tangents: Sequence[Tensor | None],
    run: Callable[[Call, Sequence[Tensor]], Sequence[Tensor]],
) -> list[Tensor | None]:
    """Send the inputs' tangents using the same plan, and return the outputs' tangents."""
    tangents = drop_integers(call.sent, tangents)
    check_not_vectorized(call, tangents)
    filled = zeros_for_none_grads(call.device, call.tangent.sent, tangents)
    return none_for_integers(call.expected, run(call.tangent, filled))
